# The long jobs of a release. This workflow passes actionlint, but it has not run on GitHub.
name: Nightly
on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  job:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        job: # a test compares this list with tools/release_plan.py
          - new-seeds
          - mutation
          - soak
          - costs
          - chaos
          - disasters
          - disk-faults
          - client-faults
          - all-packages
          - thorough-tests
          - thorough-node
          - thorough-kubernetes
          - thorough-chaos
          - thorough-disasters
          - thorough-fault-kinds
          - thorough-typescript-client
          - thorough-bookkeeping
          - thorough-elixir-client
          - thorough-simulation
          - thorough-storage
          - thorough-consensus
          - thorough-browser
          - thorough-cli
          - thorough-offline
          - thorough-bench
          - thorough-searches
    container:
      image: python:3.15-bookworm # Debian 12 with Git and Python 3.15
      options: --init --privileged --shm-size=8g # tests create namespaces and mounts
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests run earlier releases
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --system --add safe.directory '*'
      - run: .ci/run check release ${{ matrix.job }}
