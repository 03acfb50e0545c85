# Runs the three parts of .ci/run side by side.
name: ci

on:
  push:
    branches: ["**"]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  part:
    strategy:
      fail-fast: false
      matrix:
        part: [lints, tests, lab]
    uses: ./.github/workflows/job.yml
    with:
      command: .ci/run ${{ matrix.part }}
