"""Issues the certificates for a tenant's group and its members on a shared gateway.

Their keys derive from the gateway's public key, which the operator enters, as in
``wgmap.protocol.shared_gateways``. Afterwards they are ordinary peers of the ledger.
"""

from wgmap.errors import ConfigError
from wgmap.protocol import trust
from wgmap.protocol.shared_gateways import SIGNED_GROUP, derive_certified_keys
from wgmap.protocol.trust import CertificateKind
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_cluster.signing.signer import Change, Signed, Signer
from wgmap_cluster.state.placements import MIN_POOL_SIZE, member_addresses
from wgmap_cluster.state.prefixes import Prefixes, is_covered, size


def sign_managed_peers(
    signer: Signer, gateway_key: PublicKey, pools: Prefixes, throwaway: PrivateKey, now: float
) -> list[Signed]:
    """Issue certificates for a tenant's gateway group and then its members. Raises WgmapError."""
    settings = signer.ledger.settings
    fits = (size(pool) >= MIN_POOL_SIZE and is_covered(pool, settings.overlay) for pool in pools)
    if not pools or not all(fits):
        advice = f"choose one with wgmap tenant set {settings.tenant} --device-pool"
        raise ConfigError(f"the overlay has no usable device pool; {advice}")
    try:
        keys = derive_certified_keys(
            throwaway, gateway_key, signer.public_key, settings.instance_id
        )
    except ValueError as error:
        raise ConfigError("gateway_key: no private key has this public key") from error
    with signer.ledger.transaction():
        group = Change(prefixes=pools, holder=bytes(keys.gateway.public))
        signed = [signer.add(CertificateKind.GROUP, SIGNED_GROUP, group, now)]
        for seat, secret in keys.holders.items():
            holder = trust.public_key(secret.reveal())
            member = Change(
                prefixes=member_addresses(pools, seat), group=SIGNED_GROUP, holder=holder
            )
            signed.append(signer.add(CertificateKind.HOST, f"{SIGNED_GROUP}-{seat}", member, now))
    return signed
