"""The nftables rules of the lab's NATs and firewalls.

Linux maps all packets of a socket to one outside port, and keeps the socket's own port if it is
free. Only the random modes choose another port for each destination.
"""

from typing import assert_never

from wgmap_chaos.lab.topology import Agent, Nat, Node, Router

_CHANGED_PORTS = "30000-39999"  # the outside ports of Nat.CHANGE


def router_rules(router: Router) -> str:
    """Return a router's rules: translate outgoing packets, and admit only replies."""
    return f"""table ip nat {{
  chain out {{
    type nat hook postrouting priority srcnat
    oifname "{router.port.host}" {_masquerade(router.kind)}
  }}
  chain for_itself {{
    type filter hook input priority filter
    {_replies_only(router.port.host)}
  }}
  chain for_others {{
    type filter hook forward priority filter
    {_replies_only(router.port.host)}
  }}
}}
"""


def firewall_rules(agent: Agent) -> str:
    """Return the rules of an agent without NAT that admits only replies, in both families."""
    return f"""table inet firewall {{
  chain in {{
    type filter hook input priority filter
    {_replies_only(agent.port.host)}
  }}
}}
"""


def udp_rules(node: Node, *, is_blocked: bool) -> str:
    """Return the commands that block or allow a host's UDP on the underlay, both ways."""
    # Declaring a table first makes its deletion succeed even if it does not exist.
    removal = "table inet no_udp\ndelete table inet no_udp\n"
    if not is_blocked:
        return removal
    return f"""{removal}table inet no_udp {{
  chain in {{
    type filter hook prerouting priority raw
    iifname "{node.port.host}" meta l4proto udp drop
  }}
  chain out {{
    type filter hook postrouting priority filter
    oifname "{node.port.host}" meta l4proto udp drop
  }}
}}
"""


def _replies_only(port: str) -> str:
    return f'iifname "{port}" ct state new drop'


def _masquerade(kind: Nat) -> str:
    match kind:
        case Nat.KEEP | Nat.CGNAT:
            return "masquerade"
        case Nat.CHANGE:
            return f"meta l4proto {{ tcp, udp }} masquerade to :{_CHANGED_PORTS}"
        case Nat.SYMMETRIC:
            return "masquerade fully-random"
        case Nat.FIREWALL:
            raise AssertionError("a firewall is no router")
        case _:
            assert_never(kind)
