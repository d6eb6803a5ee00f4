"""After a recovery, both ends of a tunnel that is up have the same preshared key, or both none.

No flow shows a difference at once, because WireGuard uses the key only in its next handshake.
"""

from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import TunnelKeys


def check(history: History) -> Result:
    """Compare the hashes of both ends. A tunnel without any key does not count as checked."""
    keyed = [tunnel for tunnel in history.tunnel_keys if any(tunnel.hashes.values())]
    violations = (Violation(_describe(each), each.at) for each in keyed if not each.is_agreed)
    description = "tunnels with a preshared key, after a recovery"
    return Result("preshared keys", len(keyed), description, tuple(violations))


def _describe(tunnel: TunnelKeys) -> str:
    ends = (f"{digest or 'none'} on {agent}" for agent, digest in tunnel.hashes.items())
    return f"the hashes of a tunnel's preshared key differ: {', '.join(ends)}"
