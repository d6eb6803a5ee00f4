"""``wgmap trust init --gateway-key``: put a signed tenant on a shared gateway.

The operator supplies the key and the device pool, and the peers' names are fixed. The servers
choose only the ports and the members' control keys.
"""

from wgmap.cli.api_client import path_segment
from wgmap.errors import ConflictError, NotFoundError, UnavailableError, WgmapError
from wgmap.protocol.shared_gateways import SIGNED_GROUP
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_cluster.cli.trust.registrar import peer_path
from wgmap_cluster.cli.trust.signing import (
    SigningRegistrar,
    encode,
    parse_key,
    parse_prefixes,
    unix_time,
)
from wgmap_cluster.signing.shared_gateway import sign_managed_peers
from wgmap_cluster.signing.signer import Signed
from wgmap_cluster.state.placements import default_pool
from wgmap_cluster.state.prefixes import Prefixes, text


def place(registrar: SigningRegistrar, typed_key: str, typed_pools: tuple[str, ...]) -> list[str]:
    """Put a signed tenant on a shared gateway, unless it is on one already. Raises WgmapError.

    Returns warnings for the operator.
    """
    key = parse_key("gateway_key", typed_key)
    signer = registrar.signer
    pools = parse_prefixes("device_pool", typed_pools) or default_pool(
        signer.ledger.settings.overlay
    )
    with registrar.locked():
        if _is_placed(registrar):
            return [f"--gateway-key is not used, because the group {SIGNED_GROUP} exists already"]
        _check_pools(registrar, pools)
        throwaway = PrivateKey.generate()
        signed = sign_managed_peers(signer, key, pools, throwaway, unix_time())
        _send(registrar, key, throwaway.public, signed)
    return [warning for each in signed for warning in each.warnings]


def _is_placed(registrar: SigningRegistrar) -> bool:
    try:
        view = registrar.client.get(peer_path(SIGNED_GROUP, registrar.tenant))
    except NotFoundError:
        return False
    return not view["revoked"] and registrar.certificate_in(view) is not None


def _check_pools(registrar: SigningRegistrar, pools: Prefixes) -> None:
    """Raise ConflictError if the operator's device pools differ from those on the servers."""
    tenant = registrar.signer.ledger.settings.tenant
    view = registrar.client.get(f"/v1/tenants/{path_segment(tenant)}")
    overlay = parse_prefixes("the server's overlay", view["overlay"])
    shown = parse_prefixes("the server's device pool", view["device_pool"]) or default_pool(overlay)
    if set(shown) != set(pools):
        options = " ".join(f"--device-pool {text(prefix)}" for prefix in shown)
        advice = f"if it is right, give {options}" if shown else "choose one with wgmap tenant set"
        raise ConflictError(f"the servers have another device pool for tenant {tenant}; {advice}")


def _send(
    registrar: SigningRegistrar, key: PublicKey, salt: PublicKey, signed: list[Signed]
) -> None:
    signer = registrar.signer
    body = {
        "tenant": registrar.tenant,
        "key": str(key),
        "signer": encode(signer.public_key),
        "salt": str(salt),
        "group_key": encode(signed[0].entry.certificate.holder),
        "certificates": [encode(each.data) for each in signed],
    }
    try:
        registrar.client.change("POST", "/v1/placements", body)
    except UnavailableError as error:
        raise UnavailableError(f"{error}; repeat the command") from error
    except WgmapError:
        with signer.ledger.transaction():
            for each in signed:
                signer.refused(each)
        raise
    for each in signed:
        signer.delivered(each)
