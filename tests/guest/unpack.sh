#!/usr/bin/env bash
# unpack.sh SUITE FOLDER PACKAGE...: unpacks packages of any Debian suite into FOLDER. A package
# may be a pattern of apt. Nothing is installed, and this machine's lists of packages stay as they are.
set -euo pipefail
suite=$1 folder=$(realpath -m "$2")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir -p lists/partial cache "${folder%/*}"

keyring=/usr/share/keyrings/debian-archive-keyring.gpg
echo "deb [signed-by=$keyring] http://deb.debian.org/debian $suite main" >sources.list
apt=(apt-get -qq -o Dir::Etc::sourcelist="$work/sources.list" -o Dir::Etc::sourceparts=-
    -o Dir::State::lists="$work/lists" -o Dir::State::status=/dev/null -o Dir::Cache="$work/cache"
    -o Acquire::Languages=none -o APT::Sandbox::User="$(id -un)")
"${apt[@]}" update
"${apt[@]}" download "${@:3}"
for package in ./*.deb; do dpkg-deb -x "$package" files; done
mv -T files "$folder"
