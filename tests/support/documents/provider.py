"""The machines as the guides for public addresses, the hand-off and the import find them.

``router`` is the default gateway of the others. Behind it, ``internet`` speaks BGP, and announces
the addresses that stand for the Internet and for a hosted server.
"""

from support.documents.pages import WORKSTATION, Step

HOSTS = {"ms1": 1, "gw1": 11, "gw2": 12, "internet": 253, "router": 254}
GATEWAYS = "gw1", "gw2"
_FIRST_UID = 1_950_000_000  # above those of any lab
_ROUTER = """
sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 &&
ip link add up0 up type veth peer eth1 netns "$(cat ../internet/pid)" &&
ip address add 203.0.113.2/30 dev up0 &&
ip address add 2001:db8:ee::2/64 dev up0 nodad &&
ip address add 2001:db8::254/64 dev eth0 nodad"""
_INTERNET = """
ip link delete eth0 &&
ip link set eth1 up &&
ip address add 203.0.113.1/30 dev eth1 &&
ip address add 2001:db8:ee::1/64 dev eth1 nodad &&
ip address add 172.20.0.10 dev lo &&
ip address add 2001:db8:7::7 dev lo &&
cat > /etc/bird/bird.conf <<END
router id 203.0.113.1;
protocol device {}
protocol direct { ipv4; ipv6; interface "lo"; }
protocol kernel { ipv4 { export where source = RTS_BGP; }; }
protocol kernel { ipv6 { export where source = RTS_BGP; }; }
protocol bgp {
    local as 64501; neighbor 203.0.113.2 as 64500; connect delay time 1;
    ipv4 { import all; export all; }; ipv6 { import all; export all; };
}
END
systemctl start bird"""
_UPLINK = """
ip address add 2001:db8::{number}/64 dev eth0 nodad &&
ip route add default via 192.0.2.254 &&
ip route add default via 2001:db8::254 &&
apt install wgmap-agent"""
# A reader types again while routes are being learned. With `-w`, ping gives up at the first error.
_PATIENT_PING = """
ping() {
  for _ in {1..30}; do command ping "${@:1:2}" -w 2 "${@:5}" && return; sleep 1; done; false
}"""
# Not every kernel has VLANs. tests/packaged has a real one, and here VXLAN stands in for it.
_VXLAN_FOR_VLAN = """
ip() {
  [[ $* == *"type vlan id"* ]] || { command ip "$@"; return; }
  command ip link add "$6" up type vxlan id "${11}" group 239.1.1.1 dev "$4" dstport 4789
}"""
_SHARED_GATEWAY = """
printf 'launcher = "processes"\\nfirst_uid = {first_uid}\\n' > /etc/wgmap/tenants.toml &&
ssh ms1 wgmap token create edge-{seat} --role gateway --gateway edge --seat {seat} > token &&
ssh ms1 cat /etc/wgmap/api.crt > api.crt &&
wgmap-agent enable-shared-gateway --gateway edge --seat {seat} --ca api.crt --token-file token \\
  --server https://192.0.2.1:8443 --resolver 203.0.113.1 --client-network 192.0.2.20/32 \\
  < ../workstation/edge.key &&
systemctl start wgmap-tenants"""
_ADD_GATEWAY = """
wg genkey > edge.key &&
ssh ms1 wgmap-server open-api &&
ssh ms1 wgmap gateway add edge --address 192.0.2.100 --key "$(wg pubkey < edge.key)" """


def _network(device: str) -> tuple[Step, ...]:
    return (
        Step("ms1", "apt install wgmap-server && wgmap-server init", "..."),
        Step("router", _ROUTER, ""),
        Step("internet", _INTERNET, ""),
        *(Step(host, _UPLINK.format(number=HOSTS[host]), "...") for host in GATEWAYS),
        Step(device, "mkdir -p /etc/wireguard && ip route add default via 192.0.2.254", ""),
        *(Step(host, _PATIENT_PING, "") for host in ("internet", device)),
    )


PUBLIC_ADDRESSES = _network("cpe")


def _with_shared_gateway(device: str, first_uid: int, *before: Step) -> tuple[Step, ...]:
    return (
        *_network(device),
        *before,
        Step(WORKSTATION, _ADD_GATEWAY, "..."),
        *(
            Step(
                host, _SHARED_GATEWAY.format(seat=seat, first_uid=first_uid + seat * 31_000), "..."
            )
            for seat, host in enumerate(GATEWAYS, 1)
        ),
        Step("gw1", "ip address add 192.0.2.100 dev eth0", ""),
    )


HANDOFF = _with_shared_gateway(
    "phone", _FIRST_UID, *(Step(host, _VXLAN_FOR_VLAN, "") for host in (*GATEWAYS, "router"))
)
MONTH = _with_shared_gateway("cpe", _FIRST_UID + 100_000)
