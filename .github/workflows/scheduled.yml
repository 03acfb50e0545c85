# Runs the lab cases that a push does not, and looks for advisories about the dependencies.
name: scheduled

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  advisories:
    uses: ./.github/workflows/job.yml
    with:
      command: ADVISORY_DB=https://github.com/RustSec/advisory-db cargo xtask ci deny

  lab:
    strategy:
      fail-fast: false
      matrix:
        case:
          - many
          - one-blob
          - each-killed
          - dfget
          - extraction-killed
          - rollout-times
          - unmeasured
          - s3-small
          - s3-large-endpoint
          - s3-large-proxy
          - recipe-npm
          - recipe-go
          - recipe-conda
          - recipe-maven
          - recipe-podman
          - recipe-stargz
          - idle
          - view
          - broken-nodes
          - broken-login
          - hundred-thousand
          - upgrade
          - releases-mixed
          - releases-large
          - disk-stalls
          - disk-slow
          - disk-resume
          - disk-herd
          - drops
          - installed
          - shipped
          - kubernetes
          - cluster
          - cluster-busy
          - cluster-stop-first
          - cluster-rendered
          - cluster-upgrade
          - cluster-cloud
          - cluster-models
          - cluster-unpack
          - systemd
          - year
          - way-back
        exclude:
          # These need version 1 of control groups, which GitHub's own runners lack.
          - case: ${{ !vars.LAB_RUNNER && 'cluster' }}
          - case: ${{ !vars.LAB_RUNNER && 'cluster-busy' }}
          - case: ${{ !vars.LAB_RUNNER && 'cluster-stop-first' }}
          - case: ${{ !vars.LAB_RUNNER && 'cluster-rendered' }}
          - case: ${{ !vars.LAB_RUNNER && 'cluster-upgrade' }}
          - case: ${{ !vars.LAB_RUNNER && 'cluster-cloud' }}
          - case: ${{ !vars.LAB_RUNNER && 'cluster-models' }}
          - case: ${{ !vars.LAB_RUNNER && 'cluster-unpack' }}
          - case: ${{ !vars.LAB_RUNNER && 'disk-slow' }}
          - case: ${{ !vars.LAB_RUNNER && 'disk-resume' }}
          - case: ${{ !vars.LAB_RUNNER && 'disk-herd' }}
          # These need more disk space than they have.
          - case: ${{ !vars.LAB_RUNNER && 's3-large-endpoint' }}
          - case: ${{ !vars.LAB_RUNNER && 's3-large-proxy' }}
          # These need more than two cores, which they have only in a public repository.
          - case: ${{ !vars.LAB_RUNNER && github.event.repository.private && 'many' }}
          - case: ${{ !vars.LAB_RUNNER && github.event.repository.private && 'one-blob' }}
          - case: ${{ !vars.LAB_RUNNER && github.event.repository.private && 'dfget' }}
          - case: ${{ !vars.LAB_RUNNER && github.event.repository.private && 'view' }}
    uses: ./.github/workflows/job.yml
    with:
      command: .ci/run lab ${{ matrix.case }}
      runner: ${{ vars.LAB_RUNNER || 'ubuntu-latest' }}
