#!/usr/bin/env bash
# Builds the wheelhouse from which the packages and the image are made: one tar with the wheels of
# wgmap and of its dependencies. Downloads must have the hashes of the lock file;
# packages that have no wheels are compiled here, so build it on the hosts' kind of machine.
# The wheels that only the extra `etcd` needs are in the directory etcd, so that agents can omit them.
#
#   scripts/wheelhouse.sh [DIRECTORY]     writes DIRECTORY/wgmap-wheelhouse-VERSION-PYTHON-PLATFORM.tar
set -euo pipefail
cd "$(dirname "$0")/.."
out=$(realpath -m "${1:-dist}")
python=${PYTHON:-python3}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

"$python" -m venv "$work/venv"
pip=("$work/venv/bin/python" -m pip --quiet --disable-pip-version-check)
"${pip[@]}" install --require-hashes -r deploy/requirements-build.lock
"${pip[@]}" wheel --no-deps --no-build-isolation --require-hashes \
    --wheel-dir "$work/wheels" -r deploy/requirements.lock
"${pip[@]}" wheel --no-deps --no-build-isolation --no-index --wheel-dir "$work/wheels" .

# A missing wheel is detected here, not on the first host.
"${pip[@]}" install --dry-run --ignore-installed --no-index --find-links "$work/wheels" 'wgmap[etcd]'

"${pip[@]}" download --no-index --find-links "$work/wheels" --dest "$work/house" wgmap
mkdir "$work/house/etcd"
for wheel in "$work"/wheels/*.whl; do
    [[ -e $work/house/${wheel##*/} ]] || mv "$wheel" "$work/house/etcd"
done

version=$("$work/venv/bin/python" -c 'import sys; sys.path.insert(0, "common"); import wgmap; print(wgmap.__version__)')
tags=$("$work/venv/bin/python" - <<'END'
import sys, sysconfig
platform = sysconfig.get_platform().replace("-", "_").replace(".", "_")
print("cp%d%d-%s" % (*sys.version_info[:2], platform))
END
)
mkdir -p "$out"
name="$out/wgmap-wheelhouse-$version-$tags.tar"
tar --sort=name --mtime=@0 --owner=0 --group=0 --numeric-owner -C "$work/house" -cf "$name.new" .
mv "$name.new" "$name"
echo "$name"
