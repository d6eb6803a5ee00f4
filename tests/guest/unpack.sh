#!/usr/bin/env bash
# unpack.sh [--system] SUITE FOLDER PACKAGE...: unpacks packages of any Debian suite into FOLDER. A
# package may be a pattern of apt. Nothing is installed, and this machine's lists of packages stay as
# they are. ARCHITECTURE selects the packages of another processor.
#
# With --system, FOLDER becomes a root file system: it also gets the packages' dependencies, and its
# dpkg takes them all for installed. Their maintainer scripts do not run, so no emulator is needed.
set -euo pipefail
is_system=false
if [[ $1 == --system ]]; then
    is_system=true
    shift
fi
architecture=${ARCHITECTURE:-$(dpkg --print-architecture)}
suite=$1 folder=$(realpath -m "$2")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir -p lists/partial cache/archives/partial "${folder%/*}"

keyring=/usr/share/keyrings/debian-archive-keyring.gpg
echo "deb [signed-by=$keyring] http://deb.debian.org/debian $suite main" >sources.list
apt=(apt-get -qq -o Dir::Etc::sourcelist="$work/sources.list" -o Dir::Etc::sourceparts=-
    -o Dir::State::lists="$work/lists" -o Dir::State::status=/dev/null -o Dir::Cache="$work/cache"
    -o APT::Architecture="$architecture" -o APT::Architectures="$architecture"
    -o Acquire::Languages=none -o APT::Sandbox::User="$(id -un)")
"${apt[@]}" update
if $is_system; then
    "${apt[@]}" install --download-only --no-install-recommends -o Debug::NoLocking=true "${@:3}"
    mkdir -p files/usr/{bin,sbin,lib} files/var/lib/dpkg/info
    ln -s usr/{bin,sbin,lib} files
    for package in cache/archives/*.deb; do
        dpkg-deb --fsys-tarfile "$package" | tar --extract --keep-directory-symlink --directory=files
        printf 'Status: install ok installed\n%s\n\n' "$(dpkg-deb --field "$package")"
        touch "files/var/lib/dpkg/info/$(dpkg-deb --field "$package" Package).list"
    done >files/var/lib/dpkg/status
else
    "${apt[@]}" download "${@:3}"
    for package in ./*.deb; do dpkg-deb -x "$package" files; done
fi
mv -T files "$folder"
