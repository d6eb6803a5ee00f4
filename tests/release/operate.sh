#!/usr/bin/env bash
# Runs the installed server and two agents, and operates them over TLS with the given `wgmap`.
# It needs a network namespace of its own, and leaves its processes to the end of that system.
#
#   tests/release/operate.sh PROGRAM
set -euxo pipefail
remote=$1
trap 'tail -n 20 /tmp/server.log /tmp/web*/agent.log' ERR

eventually() { # COMMAND...
    for _ in {1..120}; do
        "$@" && return 0
        sleep 1 # A daemon is starting.
    done
    return 1
}

ip link set lo up
ip link add switch up type bridge
ip address add 192.0.2.1/24 dev switch

cd /etc/wgmap
wgmap-server init --name ms1 --endpoint 192.0.2.1 --no-start
mkdir -p /run/wgmap
chown -R root: /var/lib/wgmap # Without systemd, the server runs as root.
wgmap-server open-api
wgmap-server run &>/tmp/server.log &
eventually wgmap status --check

WGMAP_TOKEN=$(wgmap token create operator --role admin)
export WGMAP_TOKEN WGMAP_SERVER=https://192.0.2.1:8443 WGMAP_CA=/etc/wgmap/api.crt
for number in 1 2; do
    host=web$number
    touch "/tmp/$host.net"
    unshare --net="/tmp/$host.net" true
    on_host=(nsenter --net="/tmp/$host.net")
    ip link add "$host" up master switch type veth peer name eth0 netns "/tmp/$host.net"
    "${on_host[@]}" ip link set lo up
    "${on_host[@]}" ip link set eth0 up
    "${on_host[@]}" ip address add "192.0.2.1$number/24" dev eth0
    # Both agents have the same interfaces, whose sockets must not meet.
    install -D -m 600 /dev/stdin "/tmp/$host/agent.toml" <<END
agent = { state_dir = "/tmp/$host", socket = "/tmp/$host/agent.sock" }
control.interface = "control$number"
data.interface = "data$number"
END
    "$remote" invite "$host" | "${on_host[@]}" wgmap-agent join --state-dir "/tmp/$host"
done
eventually "${on_host[@]}" ping -c 1 -W 2 10.66.0.1
"$remote" peer list | grep -E "^web1 .* registered"
eventually "$remote" status --check
