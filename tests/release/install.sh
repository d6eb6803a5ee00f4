#!/usr/bin/env bash
# Installs wgmap on a minimal system, as docs/reference/packages.md says. It changes the system for good.
#
#   tests/release/install.sh REPOSITORY VERSION
set -euxo pipefail
export DEBIAN_FRONTEND=noninteractive
export PIPX_HOME=/opt/pipx PIPX_BIN_DIR=/opt/pipx/bin
# shellcheck source=/dev/null
. /etc/os-release

update() {
    rm -f /var/lib/apt/lists/_srv_*
    apt-get update -qq --error-on=any
}

refused() { # PATTERN
    if update 2>/tmp/errors; then exit 1; fi
    cat /tmp/errors
    grep -qE "$1" /tmp/errors
}

cp -r "$1" /srv/wgmap
echo "deb [signed-by=/etc/apt/keyrings/wgmap.asc] copy:/srv/wgmap $VERSION_CODENAME main" \
    >/etc/apt/sources.list.d/wgmap.list

# The distribution's key is a valid one, but not ours.
sed -i.good "s,/etc/apt/keyrings/wgmap.asc,/usr/share/keyrings/$ID-archive-keyring.gpg," \
    /etc/apt/sources.list.d/wgmap.list
refused "NO_PUBKEY|Missing key"
mv /etc/apt/sources.list.d/wgmap.list{.good,}
install -m 644 /srv/wgmap/wgmap.asc /etc/apt/keyrings/

sed -i s/Priority/Priorita/ /srv/wgmap/dists/*/main/*/Packages
refused "Failed to fetch copy:.*/Packages"
cp -r "$1/dists" /srv/wgmap

update
apt-get install -y -qq --no-install-recommends wgmap-agent wgmap-server >/dev/null
for package in wgmap-agent wgmap-server; do
    [[ $(dpkg-query -W -f '${Version}' "$package") == "$2"-1* ]]
    "$package" --version | grep -F "$2"
done
for package in wgmap-agent wgmap-server; do
    "/usr/lib/$package/bin/python" -I tests/release/import_all.py
    # A new Python finds no bytecode of its own, and dpkg then runs the trigger.
    "/usr/lib/$package/bytecode" remove
done
apt-get install -y -qq --reinstall python3-minimal >/dev/null
for package in wgmap-agent wgmap-server; do
    compgen -G "/usr/lib/$package/modules/wgmap/__pycache__/*.pyc" >/dev/null
done

apt-get install -y -qq --no-install-recommends wireguard-go iputils-ping pipx \
    gcc libc6-dev python3-dev >/dev/null
pipx install .

unshare --net tests/release/operate.sh "$PIPX_BIN_DIR/wgmap"

dpkg --remove wgmap-agent wgmap-server
[[ -z $(find /usr/lib -maxdepth 1 -name 'wgmap*') ]]
