#!/usr/bin/env bash
# Installs the packages that a task needs on Debian or Ubuntu, unless they are there.
# Debian packages are installed through sudo; Python packages come from the locks in requirements/.
# Without apt, it names the missing programs, and goes on if there are none.
#
#   scripts/setup.sh PROFILE...     demo, dev, etcd, browser, resolved, rollout, machines, packages,
#                                   compiler, firewalls, roots, guest, qemu, qemu-arm, linux, image,
#                                   bird, fuzz, bench or ansible
set -euo pipefail
cd "$(dirname "$0")/.."

# The release in .python-version, or else the distribution's, on which the Debian packages run. A
# version manager's link is resolved, because the daemons' users cannot follow it into a home.
python=${PYTHON:-$("python$(<.python-version)" -c \
    'import os, sys; print(os.path.realpath(sys.executable))' 2>/dev/null || echo /usr/bin/python3)}

NODE_MAJOR=26 # as in requirements/provider/package.json

unset PYTHONPYCACHEPREFIX # Programs that run through sudo or in a sandbox would not look there.

# The programs by which a machine without apt shows that it has what a Debian package provides.
# Any other package stands for the program of its own name.
declare -A PROGRAMS=(
    [apt-utils]="" # Its tests are skipped without apt.
    [bird2]=bird
    [dnsmasq-base]=dnsmasq
    [etcd-client]=etcdctl
    [etcd-server]=etcd
    [groff-base]=groff
    [iproute2]="ip ss tc"
    [iputils-ping]=ping
    [libc6-dev]="" # Other distributions install it with gcc.
    [netbase]="" # Other distributions always have /etc/protocols, which nft reads.
    [nftables]=nft
    [node-diff]="" # Without it, the web UI merges no policies.
    [node-qrcode-generator]="" # Without it, the web UI shows no QR codes.
    [openssh-client]=ssh
    [procps]=sysctl
    [wireguard-tools]="wg wg-quick"
    [zbar-tools]=zbarimg
)

has_apt() {
    command -v apt-get >/dev/null
}

python_says() { # EXPRESSION
    "$python" -c "import importlib.util, os, sys, sysconfig; sys.exit(not ($1))" 2>/dev/null
}

print_missing() { # PACKAGE
    local program
    case $1 in
    python3-venv)
        python_says "importlib.util.find_spec('ensurepip')" || echo "  $python with venv and pip"
        ;;
    python3-dev)
        python_says "os.path.exists(sysconfig.get_path('include') + '/Python.h')" ||
            echo "  Python.h (on Debian in $1)"
        ;;
    *)
        for program in ${PROGRAMS[$1]-$1}; do
            command -v "$program" >/dev/null || echo "  $program (on Debian in $1)"
        done
        ;;
    esac
}

require_programs() { # PACKAGE...
    local package missing
    missing=$(for package in "$@"; do print_missing "$package"; done)
    [[ $missing ]] || return 0
    echo "$0: this machine has no apt. Install these yourself, and run your command again:" >&2
    echo "$missing" >&2
    exit 1
}

apt_install() { # PACKAGE...
    local package missing=()
    if ! has_apt; then
        require_programs "$@"
        return
    fi
    for package in "$@"; do
        if ! dpkg-query -W -f '${Status}' "$package" 2>/dev/null | grep -q 'install ok installed'; then
            missing+=("$package")
        fi
    done
    ((${#missing[@]})) || return 0
    echo "installing: ${missing[*]}"
    scripts/as-root apt-get update -qq
    scripts/as-root env DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 \
        install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
}

pip_install() { # ENVIRONMENT OPTION...
    "$1/bin/python" -m pip install --quiet --disable-pip-version-check --no-deps \
        --no-build-isolation --no-compile "${@:2}"
}

# A tenant's agent cannot write bytecode, and would compile every module at each start. As in pip, a
# file that does not compile is no error here: whoever imports it reports that.
compile_bytecode() { # ENVIRONMENT [OPTION...] DIRECTORY...
    "$1/bin/python" -m compileall -qq "${@:2}" || true
}

make_environment() { # ENVIRONMENT
    if ! python_says "sys.version_info >= (3, 11)"; then
        echo "$0: wgmap needs Python 3.11 or later, which $python is not; name one in PYTHON" >&2
        exit 1
    fi
    "$python" -m venv "$1"
}

# An environment keeps a copy of each lock that was installed into it, to see when one changes.
install_lock() { # ENVIRONMENT LOCK
    local copy=$1/${2##*/}
    cmp -s "$2" "$copy" && return 0
    echo "installing: $2"
    [[ -x $1/bin/pip ]] || make_environment "$1"
    pip_install "$1" --require-hashes --requirement "$2"
    compile_bytecode "$1" -j0 "$1/lib"
    cp "$2" "$copy"
}

install_wgmap() { # LOCK [PACKAGE...]
    # pytricia has no wheels, and the lab compiles a library that shifts a program's clock.
    apt_install wireguard-tools iproute2 iputils-ping netbase nftables procps ethtool jq \
        dnsmasq-base node-diff node-qrcode-generator python3-venv python3-dev gcc libc6-dev "${@:2}"
    install_lock .venv deploy/requirements-build.lock
    install_lock .venv "$1"
    compile_bytecode .venv common agent cluster chaos
    cat pyproject.toml chaos/pyproject.toml | cmp -s - .venv/pyproject.toml && return 0
    # In two steps: removing an earlier wgmap may also remove the program wgmap-chaos.
    pip_install .venv --editable .
    pip_install .venv --editable ./chaos
    cat pyproject.toml chaos/pyproject.toml >.venv/pyproject.toml
}

# Installing a resolver, a proxy or a firewall would start it on this machine, so these are only unpacked.
unpack() { # DIRECTORY PACKAGE...
    [[ -d $1 ]] && return 0
    echo "unpacking: ${*:2}"
    local package downloads
    downloads=$(mktemp -d)
    scripts/as-root apt-get update -qq
    (cd "$downloads" && apt-get download -qq "${@:2}")
    mkdir -p "$1"
    for package in "$downloads"/*.deb; do
        dpkg-deb --extract "$package" "$1"
    done
    rm -r "$downloads"
}

# Debian's package would start the daemon, at every boot. Labs need only the programs.
mask_unless_installed() { # PROGRAM, after which its unit is named
    if has_apt && ! command -v "$1" >/dev/null && [[ -d /run/systemd/system ]]; then
        scripts/as-root systemctl mask --quiet "$1.service"
    fi
}

install_etcd() {
    local missing=()
    mask_unless_installed etcd
    command -v etcd >/dev/null || missing+=(etcd-server)
    command -v etcdctl >/dev/null || missing+=(etcd-client)
    apt_install "${missing[@]}"
}

# An identity provider with TOTP. Its package would set up a service and a database.
install_glewlwyd() {
    local libraries
    unpack .venv/glewlwyd glewlwyd glewlwyd-common libjs-bootstrap4 libjs-jquery libjs-popper.js
    mapfile -t libraries < <(apt-cache depends glewlwyd | awk '/Depends: lib/ { print $2 }')
    apt_install "${libraries[@]}"
}

# The distributions' packages of Node.js are too old, so this script cannot install it.
require_node() {
    local version
    version=$(node --version 2>/dev/null) || version=none
    if [[ $version =~ ^v([0-9]+) ]] && ((BASH_REMATCH[1] >= NODE_MAJOR)) &&
        command -v npm >/dev/null; then
        return 0
    fi
    echo "$0: ESLint and the tests need Node.js $NODE_MAJOR or later, with npm" \
        "(found: $version). Install it from https://nodejs.org, and run your command again." \
        "Under sudo it must be in root's PATH, as /usr/local/bin is." >&2
    exit 1
}

install_node_packages() { # FOLDER of requirements
    local lock=requirements/$1/package-lock.json
    require_node
    mkdir -p ".venv/$1"
    cp "requirements/$1"/* ".venv/$1"
    cmp -s "$lock" ".venv/$1/installed.json" && return 0
    echo "installing: $lock"
    npm ci --prefix ".venv/$1" --ignore-scripts --no-audit --no-fund --loglevel=error
    cp "$lock" ".venv/$1/installed.json"
}

# atheris instruments bytecode, and has builds only for Python 3.11 to 3.13. So the fuzzers have
# their own environment, with the first of these interpreters that fits.
install_fuzzer() {
    local candidates=("$python" /usr/bin/python3 python3.{13,12,11}) python lock
    for python in "${candidates[@]}"; do
        python_says "(3, 11) <= sys.version_info < (3, 14)" || continue
        for lock in deploy/requirements-build.lock requirements/{dev,fuzz}.lock; do
            install_lock .venv-fuzz "$lock"
        done
        return
    done
    echo "$0: the fuzzer atheris needs Python 3.11 to 3.13, and none was found;" \
        "name one in PYTHON" >&2
    exit 1
}

for profile in "$@"; do
    case $profile in
    demo)
        # Not every distribution has wireguard-go, and the kernel's WireGuard is enough for the demo.
        if ! has_apt && modprobe --dry-run --quiet wireguard 2>/dev/null; then
            install_wgmap requirements/demo.lock
        else
            install_wgmap requirements/demo.lock wireguard-go
        fi
        ;;
    dev)
        # Without a configuration file, the service of keepalived does not start.
        install_wgmap requirements/dev.lock wireguard-go keepalived strace curl openssl zsh fish \
            groff-base zbar-tools apt-utils gpg gpg-agent
        install_etcd
        ;;
    etcd)
        install_etcd
        ;;
    eslint)
        install_node_packages eslint
        ;;
    bird)
        mask_unless_installed bird
        apt_install bird2
        ;;
    browser)
        # Ubuntu's Chromium is a snap. There the tests of the web UI are skipped, and say so.
        if grep -qx ID=debian /etc/os-release; then
            apt_install chromium chromium-driver
            install_glewlwyd
        fi
        unpack .venv/nginx nginx
        install_node_packages provider
        ;;
    resolved)
        apt_install dbus-daemon libsystemd-shared
        unpack .venv/resolved libsystemd-shared systemd-resolved # Both must have the same version.
        ;;
    firewalls)
        apt_install dbus-daemon python3-dbus python3-gi python3-nftables libnetfilter-conntrack3
        unpack .venv/firewalls ufw iptables firewalld python3-firewall
        ;;
    ansible)
        apt_install ca-certificates python3-venv openssh-client wireguard-tools
        install_lock .venv-ansible requirements/ansible.lock
        ;;
    rollout)
        apt_install keepalived  # Without a configuration file its service does not start.
        install_lock .venv-rollout requirements/rollout.lock
        [[ -x .venv-rollout/bin/promtool ]] || scripts/prometheus.sh .venv-rollout/bin
        ;;
    machines)
        apt_install systemd-container openssh-client
        ;;
    packages)
        apt_install ca-certificates python3-venv apt-utils gpg gpg-agent
        ;;
    compiler)
        apt_install ca-certificates python3-venv python3-dev gcc libc6-dev
        ;;
    roots)
        apt_install mmdebstrap debian-archive-keyring
        ;;
    guest)
        apt_install systemd busybox-static cpio kmod debian-archive-keyring
        ;;
    qemu)
        apt_install qemu-system-x86
        ;;
    qemu-arm)
        apt_install qemu-system-arm
        ;;
    linux)
        apt_install gcc libc6-dev make flex bison bc xz-utils
        ;;
    image)
        apt_install buildah crun podman
        ;;
    fuzz)
        install_fuzzer
        ;;
    bench)
        apt_install iperf3 nebula
        ;;
    *)
        echo "$0: there is no profile '$profile'; the top of this file lists them" >&2
        exit 2
        ;;
    esac
done
