#!/usr/bin/env bash
# The releases of Debian and Ubuntu that wgmap supports, and root file systems of them.
#
#   scripts/suite.sh list
#   scripts/suite.sh check SUITE
#       Fails with a message unless the suite is one of them.
#   scripts/suite.sh root SUITE [OPTION...]
#       Prints the path of a minimal root, made with these options of mmdebstrap. It is made once,
#       and kept in $WGMAP_ROOTS (build/roots). Remove it to get a newer one.
#   scripts/suite.sh enter ROOT DIRECTORY... -- COMMAND...
#       Runs a command in a throwaway copy of a root, with this machine's network. The directories
#       are shared under their own paths, and the first one is the working directory.
#   scripts/suite.sh build SUITE DIRECTORY... -- COMMAND...
#       The same, with Python and a C compiler. This machine's own release needs no root.
set -euo pipefail
scripts=$(dirname "$(realpath "$0")")
roots=${WGMAP_ROOTS:-${scripts%/*}/build/roots}

SUITES=(bookworm trixie noble resolute) # Debian 12 and 13, Ubuntu 24.04 and 26.04
UBUNTU=http://archive.ubuntu.com/ubuntu
UBUNTU_PORTS=http://ports.ubuntu.com/ubuntu-ports
UBUNTU_KEYS=pool/main/u/ubuntu-keyring/ubuntu-keyring_2023.11.28.1_all.deb
UBUNTU_KEYS_SHA256=36de43b15853ccae0028e9a767613770c704833f82586f28eb262f0311adb8a8
CERTIFICATES=/etc/ssl/host.crt # Installing ca-certificates would overwrite the usual file.
NETWORK_VARIABLES=(http_proxy https_proxy no_proxy PIP_INDEX_URL)

check_suite() { # SUITE
    [[ " ${SUITES[*]} " == *" $1 "* ]] && return 0
    echo "$0: there is no suite '$1'; choose from: ${SUITES[*]}" >&2
    exit 2
}

root() { # SUITE OPTION...
    check_suite "$1"
    local directory
    directory=$roots/$1-$(sha256sum <<<"${*:2}" | head -c 12)
    if [[ ! -d $directory ]]; then
        echo "making: $directory" >&2
        "$scripts/setup.sh" roots >&2
        mkdir -p "$roots"
        "$scripts/as-root" "$scripts/suite.sh" bootstrap "$directory" "$@" >&2
    fi
    echo "$directory"
}

# The root is renamed into place when complete, so an interrupted run leaves no partial one.
bootstrap() { # DIRECTORY SUITE OPTION...
    local options=("${@:3}") mirrors=()
    work=$(mktemp -d "$1.XXXXXX")
    trap 'rm -rf --one-file-system "$work"' EXIT
    if [[ $2 == noble || $2 == resolute ]]; then
        # Debian 12 has no package with Ubuntu's keys.
        /usr/lib/apt/apt-helper -qq -o APT::Sandbox::User=root download-file \
            "$UBUNTU/$UBUNTU_KEYS" "$work/keys.deb" "SHA256:$UBUNTU_KEYS_SHA256"
        dpkg-deb --extract "$work/keys.deb" "$work/keys"
        options+=(--components="main,universe" --include=apt) # Ubuntu does not require apt.
        options+=(--keyring="$work/keys/usr/share/keyrings/ubuntu-archive-keyring.gpg")
        if [[ $(uname -m) == x86_64 ]]; then mirrors=("$UBUNTU"); else mirrors=("$UBUNTU_PORTS"); fi
    fi
    chmod 755 "$work" # apt downloads as a user of its own.
    unshare --mount mmdebstrap --quiet --variant=minbase "${options[@]}" "$2" "$work/root" "${mirrors[@]}"
    mv --no-target-directory "$work/root" "$1"
}

# The command runs as the caller, who therefore owns what it writes into the directories.
enter() { # ROOT DIRECTORY... -- COMMAND...
    local name variables=()
    for name in "${NETWORK_VARIABLES[@]}"; do
        if [[ -v $name ]]; then variables+=("$name=${!name}"); fi
    done
    "$scripts/as-root" env -i PATH=/usr/sbin:/usr/bin HOME=/tmp LANG=C.UTF-8 "${variables[@]}" \
        PIP_CERT=$CERTIFICATES PYTHONDONTWRITEBYTECODE=1 \
        unshare --mount --pid --fork --kill-child "$scripts/suite.sh" inside "$(id -u):$(id -g)" "$@"
}

# This runs in new namespaces, with which all its mounts and processes end.
inside() { # UID:GID ROOT DIRECTORY... -- COMMAND...
    local user=$1 base=$2 first=$3
    local scratch=/run/lock # exists everywhere, and has nothing that is shared
    local copy=$scratch/root
    shift 2
    mount -t tmpfs tmpfs "$scratch"
    mkdir "$scratch"/{upper,work,root}
    mount -t overlay overlay -o "lowerdir=$base,upperdir=$scratch/upper,workdir=$scratch/work" "$copy"
    mount -t proc proc "$copy/proc"
    mount --rbind /dev "$copy/dev"
    install -m 644 /etc/resolv.conf /etc/hosts "$copy/etc"
    install -D -m 644 /etc/ssl/certs/ca-certificates.crt "$copy$CERTIFICATES"
    while [[ $1 != -- ]]; do
        mount --bind --mkdir "$1" "$copy$1"
        shift
    done
    exec chroot --userspec="$user" "$copy" env --chdir="$first" "${@:2}"
}

build() { # SUITE DIRECTORY... -- COMMAND...
    local base
    check_suite "$1"
    if grep -qx "VERSION_CODENAME=$1" /etc/os-release; then
        "$scripts/setup.sh" compiler >&2
        cd "$2"
        while [[ $1 != -- ]]; do shift; done
        PATH=/usr/sbin:/usr/bin "${@:2}"
    else
        base=$(root "$1" --include=python3-venv,python3-dev,gcc,libc6-dev)
        enter "$base" "${@:2}"
    fi
}

shopt -s inherit_errexit
case ${1:-} in
list) echo "${SUITES[*]}" ;;
check) check_suite "$2" ;;
root | enter | build | bootstrap | inside) "$@" ;;
*)
    echo "$0: there is no command '${1:-}'; the top of this file lists them" >&2
    exit 2
    ;;
esac
