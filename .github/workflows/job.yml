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
          apt-get install --yes --no-install-recommends build-essential bzip2 ca-certificates curl git iproute2 \
            openssl procps
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the upgrade tests unpack earlier releases
          persist-credentials: false
      - uses: actions/setup-go@v7
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/setup-node@v7 # for the TypeScript example, and the identity provider that .ci/run installs
        with:
          node-version: 26
          package-manager-cache: false
      - uses: actions/setup-java@v6 # with Maven, for Apache Kafka
        with:
          distribution: temurin
          java-version: 25
      - uses: stCarolas/setup-maven@v5
        with:
          maven-version: 3.10.3
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install Python and GCC # Debian's are too old
        run: |
          micromamba create -q -y -p /opt/tools -c conda-forge "python=$(cat .python-version)" gcc=16
          echo /opt/tools/bin >> "$GITHUB_PATH"
      - run: ${{ inputs.command }}
      - name: Keep the evidence of chaos runs
        if: failure() && contains(inputs.command, 'chaos')
        uses: actions/upload-artifact@v7
        with:
          name: chaos-runs
          path: chaos-runs
