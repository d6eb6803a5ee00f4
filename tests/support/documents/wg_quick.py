"""The machines as docs/deploy/wg-quick.md finds them: a map server, and a hub with two spokes."""

from support.documents.pages import Step

_KEYS = """
mkdir -p /etc/wireguard
(umask 077; wg genkey | tee private | wg pubkey > public; wg genpsk > preshared)"""
_HUB = """[Interface]
PrivateKey = $(cat private)
Address = 10.8.0.1/24
ListenPort = 51820

# phone
[Peer]
PublicKey = $(cat ../phone/public)
AllowedIPs = 10.8.0.2/32

### Client branch
[Peer]
PublicKey = $(cat ../branch/public)
PresharedKey = $(cat ../branch/preshared)
AllowedIPs = 10.8.0.3/32, 192.168.1.0/24"""
_SPOKE = """[Interface]
PrivateKey = $(cat private)
Address = {address}/24

[Peer]
PublicKey = $(cat ../hub/public)
Endpoint = 192.0.2.10:51820
AllowedIPs = {allowed}"""
_PHONE = _SPOKE.format(address="10.8.0.2", allowed="10.8.0.0/24, 192.168.1.0/24, 172.27.5.9/32")
_BRANCH = _SPOKE.format(address="10.8.0.3", allowed="10.8.0.0/24")
_LAN = """
ip netns add printer &&
ip link add lan up type veth peer eth0 netns printer &&
ip address add 192.168.1.1/24 dev lan &&
ip -n printer address add 192.168.1.9/24 dev eth0 &&
ip -n printer link set eth0 up &&
ip -n printer route add default via 192.168.1.1"""
_RESOLVER = """
ip address add 172.27.5.9 dev lo
dnsmasq --keep-in-foreground --conf-file=/dev/null --pid-file --no-hosts --no-resolv \\
  --bind-interfaces --listen-address=172.27.5.9 --host-record=printer.lan,192.168.1.9 \\
  --local=/lan/ &> /dev/null &"""
# wg-quick needs resolvconf for the line DNS, so the line is added and applied after the start.
_USE_RESOLVER = """
sed -i '/^Address/a DNS = 172.27.5.9' /etc/wireguard/wg0.conf &&
echo 'nameserver 172.27.5.9' > /etc/resolv.conf &&
echo 'hosts: files dns' > /etc/nsswitch.conf"""
# Some releases of ping take a redirect for an error, at which `-w` ends.
_NO_REDIRECTS = "sysctl -qw net.ipv4.conf.{all,default}.send_redirects=0"
# A spoke begins a new handshake 15 s after its first unanswered packet. With steady traffic, both
# spokes wait at the same time, and while the hub is being switched over.
_KEEP_SENDING = "ping 10.8.0.1 &> /dev/null &"


def _start(host: str, file: str) -> Step:
    write = f"cat > /etc/wireguard/wg0.conf <<END\n{file}\nEND"
    return Step(host, f"{write}\nsystemctl enable --now wg-quick@wg0", "")


# The branch has a preshared key and the phone has none. The guide changes the file of neither.
PREPARATION = (
    Step("ms1", "apt install wgmap-server && wgmap-server init", "..."),
    *(Step(host, _KEYS, "") for host in ("hub", "phone", "branch")),
    *(Step(host, "sysctl -qw net.ipv4.ip_forward=1", "") for host in ("hub", "branch")),
    Step("hub", _NO_REDIRECTS, ""),
    Step("branch", _LAN, ""),
    _start("hub", _HUB),
    Step("hub", _RESOLVER, ""),
    _start("phone", _PHONE),
    Step("phone", _USE_RESOLVER, ""),
    _start("branch", f"{_BRANCH}\nPresharedKey = $(cat preshared)"),
    Step("branch", "ping -c 1 -w 60 10.8.0.1", "..."),  # The hub learns its endpoint.
    *(Step(host, _KEEP_SENDING, "") for host in ("phone", "branch")),
)
