# Runs one command in a checkout on Debian. The other workflows call it.
name: Job

on:
  workflow_call:
    inputs:
      command:
        type: string
        required: true
      minutes:
        type: number
        default: 45

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.minutes }}
    # .ci/run installs Debian's Chromium. Tests kill processes, which --init reaps, and create network namespaces.
    container:
      image: debian:12
      options: --init --privileged --shm-size 2g
    steps:
      - name: Install system packages
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends build-essential bzip2 ca-certificates curl default-jdk-headless \
            git iproute2 maven openssl procps python3-dev python3-venv
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests unpack earlier releases
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version-file: tests/integration/go_client/go.mod
          cache: false
      - uses: actions/setup-node@v5 # for the TypeScript example, and the identity provider that .ci/run installs
        with:
          node-version: 22
          package-manager-cache: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: ${{ inputs.command }}
