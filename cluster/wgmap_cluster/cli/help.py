"""The help of ``wgmap``: its commands by task, and examples."""

from wgmap.cli.program import Example

SECTIONS = {
    "Customers": ("tenant", "usage"),
    "Hosts, devices and sites": ("invite", "invitation", "peer", "device", "group", "gateway"),
    "Access control": ("policy", "trust", "token", "login", "logout"),
    "Monitoring": ("status", "ui", "events", "audit"),
    "Troubleshooting": ("doctor", "trace", "resolve", "mapping"),
    "Map servers": ("server", "confirm-upgrade", "backup", "restore"),
}

_ADD_TENANT = Example("Add a customer", "wgmap tenant add acme")
_INVITE = Example(
    "Enrol a Linux host in the customer's VPN",
    "wgmap invite --tenant acme | ssh web1 sudo wgmap-agent join",
)
_ADD_PHONE = Example(
    "Enrol a phone, and show its QR code for the WireGuard app",
    "wgmap device add phone1 --tenant acme",
)
_APPROVE_ROUTE = Example(
    "Site-to-site: approve the LAN that a host offers", "wgmap peer set gw1 --route 10.66.50.0/24"
)
_APPLY_POLICY = Example("Review the changes, and apply the ACL", "wgmap policy apply policy.toml")
_EXPLAIN_POLICY = Example(
    "Find the rule that allows a connection", "wgmap policy why web1 db1:5432"
)

EXAMPLES = {
    "": (_ADD_TENANT, _INVITE, _ADD_PHONE),
    "tenant": (
        _ADD_TENANT,
        Example("Disconnect a customer who has not paid", "wgmap tenant suspend acme"),
        Example("Reconnect the customer", "wgmap tenant resume acme"),
    ),
    "tenant add": (
        _ADD_TENANT,
        Example("Choose its address range", "wgmap tenant add bolt --overlay 10.20.0.0/16"),
    ),
    "peer import": (
        Example("Check a list of customers", "wgmap peer import customers.csv --dry-run"),
        Example("Take over a hub", "wgmap peer import wg0.conf --tenant acme --address 192.0.2.10"),
    ),
    "invite": (
        _INVITE,
        Example("Let 100 hosts join within two days", "wgmap invite --uses 100 --valid 2d"),
        Example("Give a new machine the name and addresses of db1", "wgmap invite --replace db1"),
    ),
    "peer": (
        Example("List a customer's offline peers", "wgmap peer list --tenant acme --offline"),
        Example("Find the peer that has an overlay address", "wgmap peer show 10.66.0.3"),
        Example("Disconnect a stolen laptop permanently", "wgmap peer revoke laptop7"),
    ),
    "peer set": (
        _APPROVE_ROUTE,
        Example("Approve a host as an exit node", "wgmap peer set gw1 --exit"),
        Example("Add a tag for ACL rules", "wgmap peer set db1 --add-tag env=prod"),
    ),
    "device": (
        _ADD_PHONE,
        Example("Give a technician access for three days", "wgmap device add tech --until 3d"),
        Example(
            "Require MFA of a laptop's user", "wgmap device add laptop1 --owner ada@acme.example"
        ),
        Example("Replace the key of a lost phone", "wgmap device rekey phone1 --tenant acme"),
    ),
    "device add": (
        _ADD_PHONE,
        Example("Full tunnel: send all traffic via the gateway", "wgmap device add phone2 --exit"),
        Example(
            "Site-to-site with a stock router, such as MikroTik or OpenWrt",
            "wgmap device add branch1 --route 10.66.60.0/24",
        ),
    ),
    "group add": (
        Example(
            "Add a pair of routers for a LAN, with their VRRP address",
            "wgmap group add office --prefix 10.66.50.0/24 --address 10.66.50.1",
        ),
        Example("Make a host a member", "wgmap peer set gw1 --group office"),
    ),
    "gateway add": (
        Example(
            "Add a pair of machines, with their floating address and public key",
            'wgmap gateway add edge --address 192.0.2.100 --key "$(cat edge.pub)"',
        ),
    ),
    "policy": (
        Example("Check a file and run its tests", "wgmap policy check policy.toml"),
        _APPLY_POLICY,
        _EXPLAIN_POLICY,
    ),
    "policy apply": (_APPLY_POLICY,),
    "policy why": (_EXPLAIN_POLICY,),
    "token create": (
        Example(
            "Let a customer manage its own tenant",
            "wgmap token create acme-it --role operate --tenant acme --valid 90d",
        ),
    ),
    "usage": (
        Example("Export December's bill", "wgmap usage --month 2026-12 --csv > december.csv"),
    ),
    "status": (Example("Use it as a health check in a script", "wgmap status --check"),),
    "events": (Example("Stream events to another program", "wgmap events --follow --json"),),
    "trace": (Example("Find out why web1 cannot reach db1", "wgmap trace db1 --from web1"),),
    "server": (
        Example("Add a map server", "wgmap server invite ms2 | ssh ms2 sudo wgmap-server join"),
        Example("Move the leadership before maintenance", "wgmap server transfer-leader ms2"),
    ),
    "backup": (
        Example(
            "Write an encrypted backup, which includes this server's keys",
            'wgmap backup wgmap.backup --encrypt-to "$(cat backup.pub)"',
        ),
    ),
}
