name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - {python: "3.11", image: "debian:12", command: .ci/run}
          - {python: "3.12", image: "ubuntu:24.04", command: make test}
          - {python: "3.13", image: "debian:13", command: make test}
    container:
      image: ${{ matrix.image }}
      options: --privileged --init # The tests create network namespaces and TUN devices.
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git make
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # The checkout belongs to the runner's user, and the container runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: ${{ matrix.command }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: test-reports-${{ matrix.python }}
          path: |
            build/*.xml
            build/failures.txt
