# All jobs of a run check out the commit at which it started.
name: Long runs

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    strategy:
      fail-fast: false
      matrix:
        command:
          - make mutants SHARD=1 SHARDS=3
          - make mutants SHARD=2 SHARDS=3
          - make mutants SHARD=3 SHARDS=3
          - make hostile
          - make fuzz
          - make chaos-long RUNS=20
          # The parts of `make test-long`, with the servers that they need.
          - SELECT= .ci/run units
          - SELECT= .ci/run processes
          - SELECT= .ci/run simulated
    uses: ./.github/workflows/job.yml
    with:
      command: ${{ matrix.command }}
      minutes: 180
  sim-long:
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20]
    uses: ./.github/workflows/job.yml
    with:
      command: make sim-long SHARD=${{ matrix.shard }} SHARDS=20
      minutes: 180
