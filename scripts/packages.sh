#!/usr/bin/env bash
# Builds the packages of each suite (default: all), and a signed apt repository with them.
#
#   scripts/packages.sh DIRECTORY [SUITE...]
#
# It writes DIRECTORY/SUITE/*.deb and DIRECTORY/apt.
set -euo pipefail
out=$(realpath -m "$1")
cd "$(dirname "$0")/.."
read -ra suites <<<"${*:2}"
((${#suites[@]})) || read -ra suites <<<"$(scripts/suite.sh list)"

mkdir -p "$out"
scripts/setup.sh packages
for suite in "${suites[@]}"; do
    echo "building: $suite"
    build=(scripts/suite.sh build "$suite" "$PWD" "$out" --)
    wheelhouse=$("${build[@]}" scripts/wheelhouse.sh "$out" | tail -n 1)
    mkdir -p "$out/$suite" "$out/apt/pool/$suite"
    rm -f "$out/$suite"/*.deb # Only the pool keeps earlier versions.
    "${build[@]}" python3 scripts/package.py "$wheelhouse" "$out/$suite"
    rm -f "$wheelhouse"
    cp "$out/$suite"/*.deb "$out/apt/pool/$suite"
done
scripts/repository.sh "$out/apt"
