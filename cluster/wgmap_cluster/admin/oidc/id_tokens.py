"""Verifies an ID token (OpenID Connect Core 1.0, 3.1.3.7), and finds its person's rights. No I/O.

A token costs at most one check of a signature. Its header only selects one of the provider's keys,
and that key determines the algorithm. Refusals quote nothing that the provider has not signed.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeAlias

import jwt

from wgmap_cluster.admin.tokens import ROLES, Person, TokenError
from wgmap_cluster.config import OidcRole, OidcSection, ProviderSection, UsersSection
from wgmap_cluster.state.commands import MAX_PERSON_BYTES, PersonId
from wgmap_cluster.state.rows import Role, Tenant
from wgmap_cluster.state.state import State

ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA")
MAX_SKEW_S = 60  # by which the provider's clock may be ahead
MAX_LIFETIME_S = 86_400  # No ID token can be revoked, so none is accepted for longer.
Keys: TypeAlias = Mapping[str | None, jwt.PyJWK]  # by their IDs
Claims: TypeAlias = Mapping[str, Any]


class UnknownKeyError(TokenError):
    """A token names a key that the provider did not have when it was last asked."""


def is_id_token(text: str) -> bool:
    """Return whether a bearer token has the three parts of a JWT. An API token has two."""
    return text.count(".") == 2


def parse_keys(document: Mapping[str, Any]) -> Keys:
    """Return the usable signing keys of a key set (RFC 7517); raises ValueError."""
    entries = document.get("keys")
    if not isinstance(entries, list) or not all(isinstance(entry, dict) for entry in entries):
        raise ValueError("its jwks_uri has no list of keys")
    keys: dict[str | None, jwt.PyJWK] = {}
    for entry in entries:
        with suppress(jwt.PyJWTError, LookupError, NotImplementedError, TypeError, ValueError):
            key = jwt.PyJWK(entry)
            if key.algorithm_name in ALGORITHMS and key.public_key_use in (None, "sig"):
                keys[key.key_id] = key
    if len(keys) == 1:  # A token need not name the only key.
        keys[None] = next(iter(keys.values()))
    return keys


def verify(
    text: str, keys: Keys, config: OidcSection | UsersSection, state: State, unix_time: float
) -> Person:
    """Verify an ID token, and return the signed-in person with role and tenant. Raises TokenError.

    An expired token is not refused here: the caller must check the result's expiry.
    """
    claims = _signed_claims(text, keys, config)
    audiences = claims["aud"] if isinstance(claims["aud"], list) else [claims["aud"]]
    recipients = [claims["azp"]] if "azp" in claims else audiences
    if recipients != [config.client_id]:
        raise TokenError(f"the ID token was given to another client than {config.client_id}")
    expires_at = _expiry(claims, unix_time)
    if isinstance(config, UsersSection):
        return _owner(claims, config, state, expires_at)
    name = _name(claims, config.name_claim, "admin.oidc")
    rule = _find_rule(name, claims, config.roles)
    if rule.tenant is None:
        return Person(PersonId(name, role=ROLES[rule.role]), expires_at)
    tenant = state.tenant_named(rule.tenant)
    # A name can pass to another customer, and a new cluster gives out the same IDs again.
    if tenant is None or tenant.number != rule.instance_id:
        raise TokenError(
            f"{name} has a role in the tenant {rule.tenant} with the instance ID"
            f" {rule.instance_id}, which does not exist; ask an operator to check admin.oidc.roles"
        )
    person = PersonId(name, tenant.number, tenant.first_audit, ROLES[rule.role])
    return Person(person, expires_at)


def _owner(claims: Claims, config: UsersSection, state: State, expires_at: int) -> Person:
    """Return the owner of devices for a token that proves a second factor. Raises TokenError."""
    name = _name(claims, config.name_claim, "admin.users")
    claim, value = ("acr", config.acr) if config.acr else ("amr", config.amr)
    if value not in _values(claims, claim):
        raise TokenError(f"{name} has used no second factor: the claim {claim} lacks {value}")
    # A refreshed token keeps this time, so it extends no unlock.
    signed_in_at = claims.get("auth_time")
    if type(signed_in_at) is not int or not 0 < signed_in_at <= int(claims["iat"]) + MAX_SKEW_S:
        raise TokenError("the ID token lacks a valid claim auth_time")
    tenant = _tenant_of_owner(name, _values(claims, config.tenant_claim), state)
    person = PersonId(
        name, tenant.number, tenant.first_audit, min(Role)
    )  # That one opens no route.
    return Person(person, expires_at, max(1, min(signed_in_at, int(claims["iat"]))))


def _tenant_of_owner(name: str, organizations: Sequence[str], state: State) -> Tenant:
    numbers = {state.tenant_of_users.get(each) for each in organizations}
    tenants = [state.tenants[number] for number in numbers if number is not None]
    if len(tenants) > 1:
        raise TokenError(f"{name} is in several organizations; choose one when you sign in")
    if not tenants:
        raise TokenError(f"{name} is in no organization that has devices here; ask your help desk")
    return tenants[0]


def _values(claims: Claims, name: str) -> list[str]:
    """Return a claim's text, the texts of its list, or the keys of its object."""
    value = _claim(claims, name)
    values = value if isinstance(value, list | dict) else [value]
    return [each for each in values if isinstance(each, str)]


def _signed_claims(text: str, keys: Keys, config: ProviderSection) -> Claims:
    try:
        key = _select_key(jwt.get_unverified_header(text), keys)
        return jwt.decode(
            text,
            key,
            algorithms=[key.algorithm_name],
            issuer=config.issuer,
            audience=config.client_id,
            options={
                "require": ["iss", "aud", "sub", "iat", "exp"],
                "enforce_minimum_key_length": True,
                # The library would read this server's clock, and not the cluster's.
                "verify_exp": False,
                "verify_iat": False,
                "verify_nbf": False,
            },
        )
    except jwt.InvalidIssuerError:
        raise TokenError(f"the ID token has another issuer than {config.issuer}") from None
    except jwt.InvalidAudienceError:
        raise TokenError(f"the ID token has another audience than {config.client_id}") from None
    except jwt.MissingRequiredClaimError as error:
        raise TokenError(f"the ID token lacks the claim {error.claim}") from None
    except (jwt.InvalidSignatureError, jwt.InvalidAlgorithmError):
        raise TokenError("the ID token has a wrong signature") from None
    except jwt.InvalidKeyError:
        raise TokenError("the provider's key is unfit; RSA needs 2048 bits") from None
    except (jwt.PyJWTError, RecursionError, ValueError):
        raise TokenError("the ID token is malformed") from None


def _select_key(header: Mapping[str, Any], keys: Keys) -> jwt.PyJWK:
    if header.get("alg") not in ALGORITHMS:
        raise TokenError(f"the ID token's algorithm is not one of {', '.join(ALGORITHMS)}")
    # The same keys sign access tokens and logout tokens (RFC 8725, 3.11).
    if header.get("typ", "JWT") not in ("JWT", "jwt"):
        raise TokenError("the token has another type than an ID token")
    if header.get("kid") not in keys:
        raise UnknownKeyError("the ID token is signed with an unknown key; sign in again")
    return keys[header.get("kid")]


def _expiry(claims: Claims, unix_time: float) -> int:
    """Return the Unix time at which a token ends; raises TokenError before it begins."""
    try:
        issued_at = int(claims["iat"])
        begins_at = max(issued_at, int(claims.get("nbf", 0)))
        expires_at = int(claims["exp"])
    except (OverflowError, TypeError, ValueError):
        raise TokenError("the ID token has a malformed time") from None
    if begins_at > unix_time + MAX_SKEW_S:
        raise TokenError("the ID token is not valid yet; check the clocks of provider and servers")
    return min(expires_at, issued_at + MAX_LIFETIME_S)


def _claim(claims: Claims, name: str) -> object:
    """Return a claim of an ID token, or None if it is absent or is an unverified email address.

    Many providers let anybody type in any email address.
    """
    if name == "email" and claims.get("email_verified") is not True:
        return None
    return claims.get(name)


def _describe_absence(claims: Claims, name: str) -> str:
    """Return why a claim is unusable, as the predicate of a sentence about the ID token."""
    if name == "email" and claims.get(name):
        return "has no verified email (its claim email_verified is not true)"
    return f"lacks the claim {name}"


def _is_withheld(claims: Claims, name: str) -> bool:
    """Return whether a token only says where to fetch a claim (OpenID Connect Core 1.0, 5.6.2)."""
    distributed = claims.get("_claim_names")
    return name not in claims and isinstance(distributed, dict) and name in distributed


def _name(claims: Claims, claim: str, section: str) -> str:
    name = _claim(claims, claim)
    if not isinstance(name, str) or not name:
        absence = _describe_absence(claims, claim)
        raise TokenError(f"the ID token {absence}; see {section}.name_claim")
    if not name.isprintable() or len(name.encode()) > MAX_PERSON_BYTES:
        raise TokenError(f"the {claim} must be printable, in at most {MAX_PERSON_BYTES} bytes")
    return name


def _find_rule(name: str, claims: Claims, rules: Sequence[OidcRole]) -> OidcRole:
    """Return the first entry of ``admin.oidc.roles`` that fits the claims. Raises TokenError."""
    for rule in rules:
        if _matches(rule, claims):
            return rule
        # This entry might match, and a later one might give more rights than it does.
        if _is_withheld(claims, rule.claim):
            raise TokenError(
                f"the ID token of {name} lacks the claim {rule.claim} and only refers to it, as"
                " with over 200 groups in Entra ID (groups overage); ask an operator to have the"
                " provider send only the groups that are assigned to this client"
            )
    absent = sorted({rule.claim for rule in rules if _claim(claims, rule.claim) is None})
    if absent:
        absences = " and ".join(_describe_absence(claims, claim) for claim in absent)
        raise TokenError(
            f"{name} has no role here, and the ID token {absences}; ask an operator to check"
            " admin.oidc.roles, admin.oidc.scopes and the claims that the provider sends"
        )
    raise TokenError(f"{name} has no role here; ask an operator for one in admin.oidc.roles")


def _matches(rule: OidcRole, claims: Claims) -> bool:
    value = _claim(claims, rule.claim)
    return rule.value in value if isinstance(value, list) else rule.value == value
