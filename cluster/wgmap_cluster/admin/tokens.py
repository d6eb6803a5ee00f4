"""Bearer tokens for the API over TCP: their creation and their check.

A token is ``NAME.SECRET`` with 32 random bytes, which cannot be guessed, so the log holds a plain
SHA-256 of it. All times are Unix times of ``ClusterTime``.
"""

import hashlib
import hmac
import secrets
from collections.abc import Mapping
from typing import NamedTuple, TypeAlias

from wgmap.identifiers import TenantId
from wgmap_cluster.state.commands import PersonId
from wgmap_cluster.state.rows import Role, Token
from wgmap_cluster.state.state import State
from wgmap_cluster.state.tokens import has_lost_tenant

ROLE_HEADER = "Wgmap-Role"  # on the admin socket: the role to which a client limits itself
ROLES = {role.name.lower(): role for role in Role}
_DUMMY_DIGEST = bytes(32)  # compared for unknown names, so that the timing reveals nothing


class TokenError(Exception):
    """A bearer token gives no rights. The message is for its sender and for the journal."""


class Person(NamedTuple):
    """The principal of a verified ID token (``oidc``), rate-limited like an API token."""

    id: PersonId
    expires_at: int  # Unix time
    signed_in_at: int = 0  # likewise; only an owner has it

    @property
    def is_owner(self) -> bool:
        """Whether the person has signed in as the owner of devices, and so may do nothing else."""
        return bool(self.signed_in_at)

    @property
    def role(self) -> Role:
        """The role of the first entry in ``admin.oidc.roles`` that has matched."""
        return self.id.role

    @property
    def tenant(self) -> TenantId | None:
        """The only tenant that the person sees; None: the whole cluster."""
        return self.id.tenant

    @property
    def operator(self) -> str:
        """The person's name in the audit trail, which no token or local user can also have."""
        return f"{'owner' if self.is_owner else 'person'} {self.id.name}"


Principal: TypeAlias = Token | Person


def make(
    name: str,
    role: Role,
    tenant: TenantId | None = None,
    expires_at: int | None = None,
    gateway: str = "",
    seat: int = 0,
) -> tuple[str, Token]:
    """Return the text of a new token, which is shown once, and its row."""
    text = f"{name}.{secrets.token_urlsafe(32)}"
    return text, Token(name, _digest(text), role, tenant, expires_at, gateway, seat)


def bearer_token(headers: Mapping[str, str]) -> str:
    """Return the bearer token in a request's headers (RFC 6750, 2.1), or ""."""
    scheme, _, token = headers.get("Authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def find(tokens: Mapping[str, Token], text: str) -> Token | None:
    """Return the row of a token, which may have expired, or None.

    The check takes the same time for all tokens of one length, whether known or not.
    """
    token = tokens.get(text.partition(".")[0])
    is_match = hmac.compare_digest(_digest(text), token.digest if token else _DUMMY_DIGEST)
    return token if is_match else None


def is_valid(state: State, principal: Principal, unix_time: float) -> bool:
    """Return whether a token that was accepted earlier is still valid."""
    if has_expired(principal, unix_time):
        return False
    if isinstance(principal, Person):
        return not has_lost_tenant(state, principal.id)
    return state.tokens.get(principal.name) == principal


def has_expired(token: Principal, unix_time: float) -> bool:
    """Return whether an API token or an ID token has expired."""
    return token.expires_at is not None and token.expires_at <= unix_time


def _digest(text: str) -> bytes:
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).digest()
