#!/usr/bin/env bash
# Runs the tests of the kernel's WireGuard with the distribution's kernel, in a virtual machine.
# The output is kept in build/kernel/test.log.
set -euo pipefail
cd "$(dirname "$0")/../.."
mkdir -p build/kernel
tests/kernel/run.sh build/kernel "cd $(pwd) && export WGMAP_TIME_SCALE=10 && uname -r &&
    .venv/bin/python -u -m pytest -p no:cacheprovider -v --timeout 900 \
        -k '(kernel or access_filter or shares or neighbours or inner_interfaces) and not thorough' \
        tests/e2e/wg tests/e2e/interfaces tests/e2e/host/test_wireguard.py \
        tests/e2e/host/test_connection_shares.py tests/e2e/host/test_sender_shares.py \
        tests/e2e/host/test_neighbours.py \
        tests/e2e/host/test_access_filter.py tests/e2e/agent/test_backends.py" 2>&1 | tee build/kernel/test.log
