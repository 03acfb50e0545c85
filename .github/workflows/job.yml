# Runs one command of .ci as root on Debian 12, for the other workflows.
name: job

on:
  workflow_call:
    inputs:
      command:
        type: string
        required: true
      runner:
        type: string
        default: ubuntu-latest

permissions:
  contents: read

jobs:
  run:
    runs-on: ${{ inputs.runner }}
    timeout-minutes: 90
    container:
      image: rust:1-bookworm
      # The lab makes namespaces, and its runtimes cannot mount overlays on an overlay.
      options: --privileged --init --shm-size 2g --volume /tmp --volume /var/tmp
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # Some cases build earlier releases.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Run
        env:
          COMMAND: ${{ inputs.command }}
        run: |
          git config --global --add safe.directory '*'
          bash -c "$COMMAND"
