name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
  schedule:
    - cron: "17 2 * * *" # At night, the jobs with a shard run the drills.

permissions:
  contents: read

jobs:
  test:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          # Everything, on the Python of .python-version. The image is Debian 12 with that Python.
          - {name: python-3.15-part-1, image: "python:3.15-slim-bookworm", shard: 1/3}
          - {name: python-3.15-part-2, image: "python:3.15-slim-bookworm", shard: 2/3}
          - {name: python-3.15-part-3, image: "python:3.15-slim-bookworm", shard: 3/3}
          # The quick tests, on each interpreter that the packages run on.
          - {name: python-3.11, image: "debian:12"}
          - {name: python-3.12, image: "ubuntu:24.04"}
          - {name: python-3.13, image: "debian:13"}
          - {name: python-3.14, image: "ubuntu:26.04"}
    container:
      image: ${{ matrix.image }}
      options: --privileged --init # The tests create network namespaces and TUN devices.
    steps:
      # Node.js needs libatomic1.
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git libatomic1 make
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # The checkout belongs to the runner's user, and the container runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make test PYTHON=/usr/bin/python3
        if: ${{ !matrix.shard }}
      - run: SHARD=${{ matrix.shard }} .ci/run
        if: matrix.shard && github.event_name != 'schedule'
      - run: make test-long SUITE=drills ARGS=--shard=${{ matrix.shard }}
        if: matrix.shard && github.event_name == 'schedule'
      - uses: actions/upload-artifact@v4
        if: always() # A green run has the report of a flaky test.
        with:
          name: test-reports-${{ matrix.name }}
          path: |
            build/*.xml
            build/failures.txt
