"""Compares the settings that the map servers give a signed host with the host's own certificate.

The rule is the same for the answer to a join, for each assignment, and for the identity on disk:
name, domain and prefixes are certified, and the overlay is at least the certified one. With a
smaller overlay, packets for peers would take the default route in the clear. Nothing here does I/O.
"""

from collections.abc import Collection
from typing import NamedTuple, Self

from wgmap.addresses import IPNetwork, prefix_from_bytes
from wgmap.config import check
from wgmap.protocol.trust import Certificate
from wgmap_agent.config import AgentConfig, Files, IdentityFile, NamesSection
from wgmap_agent.core.prefixes import is_covered, overlaps

DEFAULT_DOMAIN = NamesSection().domain


class Claims(NamedTuple):
    """A host's name, prefixes, overlay and domain: the settings that its certificate limits."""

    name: str
    prefixes: Collection[IPNetwork]
    overlay: Collection[IPNetwork]
    domain: str  # empty: the default
    control_prefix: IPNetwork

    @classmethod
    def of(cls, source: IdentityFile | AgentConfig) -> Self:
        """Return the settings in an identity, or in a whole configuration."""
        agent = source.agent
        domain = source.names.domain if source.names else ""
        return cls(agent.name, agent.prefixes, agent.overlay, domain, source.control.prefix)


def overlay_of(certificate: Certificate) -> list[IPNetwork]:
    """Return the overlay prefixes that a certificate lists."""
    return [*map(prefix_from_bytes, certificate.overlay)]


def refusal(certificate: Certificate, claims: Claims) -> str:
    """Return the reason why a host's certificate does not allow its settings, or "" if it does."""
    if claims.name != certificate.name:
        return f"its certificate has the name {certificate.name}, not {claims.name}"
    own = [*map(prefix_from_bytes, certificate.prefixes)]
    for prefix in claims.prefixes:
        if prefix not in own:
            return f"its certificate does not have {prefix}"
    for prefix in overlay_of(certificate):
        if not is_covered(prefix, claims.overlay):
            return f"the overlay lacks {prefix}, which its certificate has"
    domain = certificate.domain or DEFAULT_DOMAIN
    if (claims.domain or DEFAULT_DOMAIN) != domain:
        return f"its certificate has the domain {domain}, not {claims.domain or DEFAULT_DOMAIN}"
    if overlaps(claims.control_prefix, claims.overlay):
        return f"the control prefix {claims.control_prefix} overlaps the overlay"
    return ""


def stored_refusal(certificate: Certificate, files: Files) -> str:
    """Return why the certificate rejects a host's stored settings, or "". Raises ConfigError."""
    return refusal(certificate, Claims.of(check(files.identity, IdentityFile, "the identity")))


def conform(certificate: Certificate, files: Files) -> Files:
    """Return the host's files, with the certificate's settings in place of uncertified ones.

    The two can differ if a new certificate came without a usable assignment, or if the agent
    crashed after it had saved only the certificate.
    """
    if not stored_refusal(certificate, files):
        return files
    prefixes = [*map(prefix_from_bytes, certificate.prefixes)]
    overlay = overlay_of(certificate)
    overlay += [prefix for prefix in prefixes if not is_covered(prefix, overlay)]
    agent = {
        **files.identity["agent"],
        "name": certificate.name,
        "prefixes": [*map(str, prefixes)],
        "overlay": [*map(str, overlay)],
    }
    names = {"domain": certificate.domain or DEFAULT_DOMAIN}
    return files._replace(identity={**files.identity, "agent": agent, "names": names})
