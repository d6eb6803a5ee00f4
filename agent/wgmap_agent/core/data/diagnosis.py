"""Explains to an operator why a peer cannot be reached."""

from wgmap_agent.core.data.tunnel import Phase, Tunnel
from wgmap_agent.core.problems import Problem
from wgmap_agent.core.settings import Settings

SEARCH_S = 2.0  # from the first probe of a silent tunnel until all its endpoints have been tried


def diagnose(now: float, tunnel: Tunnel, settings: Settings) -> Problem | None:
    """Return the problem of a peer for which this host has packets that do not arrive.

    A contact that only the peer wanted is no problem, or any peer could make this host unhealthy.
    """
    if tunnel.phase is Phase.UP:
        since = tunnel.session.unanswered_since
        # Traffic in one direction is silent too, but then the peer's agent answers our probes.
        if now - since <= settings.quiet_s + SEARCH_S or tunnel.heard_at >= since:
            return None
    else:
        since = tunnel.since
        if not tunnel.is_wanted or now - since <= settings.quiet_s:
            return None
    mapping = tunnel.mapping
    peer = mapping.name or str(next(iter(mapping.prefixes)).network_address)
    cause, fix = _likely_cause(tunnel, is_agent_heard=tunnel.heard_at >= since)
    if mapping.certified:
        fix += "; if it rejects this host's certificate, wgmap-agent status there says why"
    return Problem(f"{peer} cannot be reached: {cause}", now - since, fix, peer)


def _likely_cause(tunnel: Tunnel, *, is_agent_heard: bool) -> tuple[str, str]:
    """Return the likely reason why a peer is unreachable, and the remedy."""
    protection = tunnel.protection
    if protection.is_required and protection.exchange.is_peer_capable is False:
        cause = "this host requires a post-quantum tunnel, and its agent offers none"
        return cause, 'upgrade that agent and switch its agent.post_quantum on, or set "on" here'
    if protection.is_required and is_agent_heard and protection.packet_key is None:
        cause = "this host requires a post-quantum tunnel, and the key exchange does not complete"
        return cause, "let UDP datagrams of 1,280 bytes pass between the two data ports"
    if is_agent_heard:
        cause = "its agent was heard, but no WireGuard handshake completes"
        return (
            cause,
            "a firewall may drop WireGuard's packets; run wgmap-agent doctor on both hosts",
        )
    cause, fix = _cause_of_silence(tunnel)
    if protection.is_required:
        fix += "; a post-quantum tunnel also needs the agents' own messages to pass"
    return cause, fix


def _cause_of_silence(tunnel: Tunnel) -> tuple[str, str]:
    place = next(map(str, tunnel.path.direct_endpoints), "any endpoint")
    if tunnel.path.has_relay:
        cause = f"it answers neither at {place} nor through the relay"
        return cause, "it is probably switched off or offline, or its agent is stopped"
    cause = f"it does not answer at {place}, and the map servers offer no relay"
    return cause, "check that it runs and that UDP reaches it there, or enable control.relay"
