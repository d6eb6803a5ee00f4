#!/usr/bin/env bash
# Builds the agent's package for each architecture, the server's package for this machine's
# architecture and the suites (default: all), and a signed apt repository with them.
#
#   scripts/packages.sh DIRECTORY [SUITE... | none]     none: no package for servers
#
# It writes DIRECTORY/ARCHITECTURE/*.deb and DIRECTORY/apt, whose pool keeps earlier versions.
set -euo pipefail
out=$(realpath -m "$1")
cd "$(dirname "$0")/.."
read -ra all_suites <<<"$(scripts/suite.sh list)"
read -ra suites <<<"${*:2}"
((${#suites[@]})) || suites=("${all_suites[@]}")
[[ ${suites[*]} != none ]] || suites=()

# The pool has hard links, because most packages are in several suites.
publish() { # PACKAGE SUITE...
    local file=${1##*/} suite
    local architecture=${file##*_}
    local latest=$out/${architecture%.deb}
    for suite in "${@:2}"; do
        mkdir -p "$out/apt/pool/$suite"
        ln -f "$1" "$out/apt/pool/$suite"
    done
    mkdir -p "$latest"
    rm -f "$latest/${file%%_*}"_*.deb
    ln "$1" "$latest"
}

for suite in "${suites[@]}"; do scripts/suite.sh check "$suite"; done
scripts/setup.sh packages
mkdir -p "$out"
work=$(mktemp -d "$out/.new.XXXXXX")
trap 'rm -rf "$work"' EXIT

for architecture in amd64 arm64; do
    echo "building: wgmap-agent for $architecture"
    scripts/package.py agent "$architecture" "$work" >/dev/null
done
if ((${#suites[@]})); then
    echo "building: wgmap-server for ${suites[*]}"
    server=$(scripts/package.py server "$work" "${suites[@]}")
    publish "$server" "${suites[@]}"
fi
for agent in "$work"/wgmap-agent_*.deb; do
    publish "$agent" "${all_suites[@]}"
done
scripts/repository.sh "$out/apt"
