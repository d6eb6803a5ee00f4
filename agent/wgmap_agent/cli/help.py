"""The help of ``wgmap-agent``: its commands by task, and examples."""

from wgmap.cli.program import Example

SECTIONS = {
    "This host": ("join", "status", "exit-node", "rotate-key", "down"),
    "Troubleshooting": ("doctor", "trace", "resolve", "forget"),
    "Site-to-site routers and gateways": ("enable-forwarding", "enable-gateway", "ready"),
    "Shared gateways": ("enable-shared-gateway", "tenants", "disable-shared-gateway"),
    "Manual setup and containers": ("run", "check-config", "keygen"),
}

_JOIN = Example(
    "Join with an invitation from `wgmap invite`; this works behind CGNAT too",
    "wgmap-agent join < web1.invitation",
)
_TRACE = Example("Find out why this host cannot reach db1", "wgmap-agent trace db1")

EXAMPLES = {
    "": (_JOIN, Example("Show this host's addresses and tunnels", "wgmap-agent status"), _TRACE),
    "join": (
        _JOIN,
        Example(
            "Site-to-site: offer the LAN behind this host",
            "wgmap-agent join --route 10.66.50.0/24 < gw1.invitation",
        ),
        Example("Give a cloned machine its own keys", "wgmap-agent join --new < db2.invitation"),
    ),
    "status": (Example("Use it as a health check in a script", "wgmap-agent status --check"),),
    "trace": (_TRACE,),
    "exit-node": (
        Example("Send all Internet traffic through gw1", "wgmap-agent exit-node use gw1"),
        Example("Use this host's own uplink again", "wgmap-agent exit-node off"),
    ),
    "enable-gateway": (
        Example("Serve the group's devices", "wgmap-agent enable-gateway < access.key"),
    ),
    "enable-shared-gateway": (
        Example(
            "Make this the first machine of the shared gateway edge",
            "wgmap-agent enable-shared-gateway --gateway edge --seat 1 --ca api.crt \\\n"
            "  --server https://192.0.2.1:8443 --token-file edge.token < edge.key",
        ),
    ),
}
