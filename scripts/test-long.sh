#!/usr/bin/env bash
# Runs one of the suites that are too long for CI: make test-long SUITE=NAME [ARGS=...]
set -euo pipefail
cd "$(dirname "$0")/.."

usage() {
    cat <<'END'
usage: make test-long SUITE=NAME [ARGS=...]
  drills         the costly tests and the variants that CI omits (2 h); ARGS=--shard=1/3 runs a third
  guarantees     the invariants, thousands of times under faults (1 h)
  first-contact  tunnel setup under every fault and delay (10 min)
  rotations      key rotations under flows; ARGS is their number in each of 8 cases (500)
  burst          simultaneous first contacts of one agent; ARGS is their number (1024)
  simulation     the random scenario, seed after seed; ARGS='--minutes 10 --seed 1'
  handshakes     the handshake model, and first contacts; ARGS is their number (1000)
  fuzz           parsers, agent, responder and API; ARGS is the seconds for each (60)
  packaged       the demo, and the packages under systemd, on the kernel's WireGuard (20 min); ARGS=-kNAME selects
  kernel         the packet filters and WireGuard's interface on Linux 6.1, and a peer's cost on the newest, in QEMU (30 min);
                 ARGS selects files, and KERNEL=newest runs them there
  arm64          the agent's package for arm64 under systemd, in QEMU, as a host of a lab (5 min)
  alerts         the fault of each alert, with Prometheus and Alertmanager
  rollout        playbooks and packages on booted containers (1 to 2 h); ARGS selects files
  release        packages from the apt repository, and pipx, on each distribution; ARGS=-kNAME selects one
  image          the agent's container image, built and run in a lab
  ansible-lint   the style of the Ansible collection
  audit          the pinned dependencies, against published advisories
  mutants        that the tests catch planted bugs (5 min); ARGS selects by name
  raft-mutants   the same for the tests of Raft
  chaos-mutants  the same for the checkers of chaos (30 min)
END
}

pytest_verbosely() {
    .venv/bin/pytest --log-cli-level=INFO --durations=0 "$@"
}

# A guest is slow, and its RAM disk keeps no bytecode. So this machine compiles the tests first.
pytest_in_guest() { # KERNEL TIME_SCALE ARGUMENT...; the logs stay in build/guest/SUITE
    local kernel
    local pytest=(env WGMAP_GUEST=1 WGMAP_TIME_SCALE="$2"
        PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 .venv/bin/pytest -p asyncio -p timeout "${@:3}")
    kernel=$(tests/guest/kernel.sh "$1")
    "${pytest[@]}" --collect-only -qq
    mkdir -p "build/guest/$suite"
    scripts/as-root tests/guest/boot.sh "$kernel" "build/guest/$suite" "${pytest[@]}" -v --durations=10
}

fuzz() { # SECONDS TARGET SEED_CORPUS [OPTION...]; findings stay in .fuzz
    mkdir -p ".fuzz/$2"
    PYTHONPATH=common:agent:cluster:chaos:tests .venv-fuzz/bin/python "tests/fuzz/fuzz_$2.py" \
        -max_total_time="$1" -artifact_prefix=.fuzz/ "${@:4}" ".fuzz/$2" ${3:+"tests/fuzz/$3"}
}

link_collection() {
    mkdir -p build/ansible/ansible_collections/wgmap
    ln -sfn ../../../../deploy/ansible build/ansible/ansible_collections/wgmap/rollout
}

if (($# == 0)); then
    usage
    exit 0
fi
suite=$1
shift

case $suite in
drills)
    scripts/setup.sh bird browser firewalls resolved rollout
    # CI gives each property test the same inputs in every run. Here they all draw new ones.
    pytest_verbosely -m "drill or hypothesis" --hypothesis-profile=drills "$@"
    ;;
guarantees)
    WGMAP_LONG=1 pytest_verbosely tests/e2e/guarantees tests/e2e/interfaces/test_reboot.py \
        tests/e2e/interfaces/test_clock_back.py tests/e2e/test_agent_status.py \
        tests/e2e/documents tests/e2e/test_log_chaos.py tests/e2e/test_silence.py \
        tests/integration/test_keeping_alive.py
    ;;
first-contact)
    WGMAP_LONG=1 pytest_verbosely tests/e2e/test_fault_matrix.py
    ;;
rotations)
    WGMAP_ROTATIONS=${1:-500} pytest_verbosely tests/e2e/agent/test_rotation_series.py
    ;;
burst)
    WGMAP_BURST=${1:-1024} pytest_verbosely tests/e2e/agent/test_contact_burst.py
    ;;
simulation)
    PYTHONPATH=tests .venv/bin/python -m support.sim.scenario "$@"
    ;;
handshakes)
    WGMAP_SIM_EXAMPLES=${1:-1000} .venv/bin/pytest --timeout=0 --hypothesis-profile=drills \
        tests/sim/agent/test_random.py
    WGMAP_LONG=1 .venv/bin/pytest --timeout=0 tests/sim/agent/test_agreement_model.py
    ;;
fuzz)
    scripts/setup.sh fuzz
    seconds=${1:-60}
    fuzz "$seconds" codec corpus -max_len=2048
    fuzz "$seconds" uapi uapi -max_len=2048
    fuzz "$seconds" files files -max_len=2048
    fuzz "$seconds" agent "" -max_len=2048 -len_control=0
    fuzz "$seconds" hostile hostile -max_len=256 -len_control=0
    WGMAP_API_SECONDS=$seconds WGMAP_API_SEED=$(date +%s) .venv/bin/pytest tests/integration/test_api.py
    ;;
packaged)
    scripts/setup.sh guest packages
    rm -rf build/guest/packages
    scripts/package.py agent "$(dpkg --print-architecture)" build/guest/packages
    scripts/package.py server build/guest/packages "$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)"
    [[ -d build/guest/networkd ]] || tests/guest/unpack.sh trixie build/guest/networkd \
        systemd lib{systemd-shared,c6,ssl3t64,mount1,blkid1,selinux1,cap2}
    pytest_in_guest user-mode 2 tests/e2e/agent/test_backends.py tests/packaged "$@"
    ;;
kernel)
    scripts/setup.sh guest qemu
    # What a peer costs depends on the kernel's version, so the newest kernel has a run too.
    (($#)) || suite=kernel-newest pytest_in_guest newest 10 -rP tests/e2e/wg/test_peer_cost.py
    (($#)) || set -- tests/e2e/{wg,interfaces} \
        tests/e2e/host/test_{wireguard,connection_shares,sender_shares,neighbours,{access,pair,large}_filter}.py \
        -k '(kernel or _filter or shares or neighbours or inner_interfaces) and not thorough'
    pytest_in_guest "${KERNEL:-debian12}" 10 "$@"
    ;;
arm64)
    scripts/setup.sh guest qemu-arm
    guest=$(tests/guest/kernel.sh arm64)
    out=$PWD/build/guest/arm64-run
    rm -rf "$out"
    scripts/package.py agent arm64 "$out/package"
    WGMAP_ARM64_GUEST=$guest WGMAP_ARM64_OUT=$out WGMAP_TIME_SCALE=5 pytest_verbosely tests/arm64 "$@"
    ;;
alerts)
    scripts/setup.sh rollout
    WGMAP_ALERTS=1 pytest_verbosely tests/alerts
    ;;
rollout)
    scripts/setup.sh rollout machines
    WGMAP_ROLLOUT=1 pytest_verbosely "${@:-tests/rollout}"
    ;;
release)
    WGMAP_RELEASE=1 pytest_verbosely tests/release "$@"
    ;;
image)
    scripts/setup.sh roots image
    cache=/var/cache/wgmap-image
    scripts/as-root tests/image/build.sh "$cache"
    WGMAP_IMAGE_STORAGE=$cache/storage pytest_verbosely tests/image "$@"
    ;;
ansible-lint)
    scripts/setup.sh rollout
    link_collection
    export PATH=$PWD/.venv-rollout/bin:$PATH ANSIBLE_COLLECTIONS_PATH=$PWD/build/ansible
    cd deploy/ansible
    ansible-lint --nocolor --profile production --offline .
    ;;
audit)
    scripts/setup.sh rollout
    .venv-rollout/bin/pip-audit --strict --disable-pip --requirement deploy/requirements.lock
    ;;
mutants)
    .venv/bin/python scripts/mutants.py tests "$@"
    ;;
raft-mutants)
    .venv/bin/python scripts/mutants.py log "$@"
    ;;
chaos-mutants)
    scripts/as-root .venv/bin/python scripts/mutants.py chaos "$@"
    ;;
*)
    echo "there is no suite '$suite'" >&2
    usage >&2
    exit 2
    ;;
esac
