"""Single transactions for commands that run without a server; see ``founding``."""

from aetcd import rpc

from wgmap.clock import now
from wgmap.errors import ConfigError, UnavailableError
from wgmap_cluster.config import EtcdSection
from wgmap_cluster.log.etcd import diagnosis, keys
from wgmap_cluster.log.etcd.client import Client, EtcdError
from wgmap_cluster.log.etcd.keys import Keys

TIMEOUT_S = 5.0  # enough for an election


async def read_cluster_id(settings: EtcdSection) -> bytes:
    """Return the ID of the cluster below the prefix, or b"" if there is none."""
    response = await _transact(settings, Keys(settings.prefix, b"").read_keys([keys.HEAD], 0))
    return b"".join(head.value for head in keys.pairs_of(response))


async def write_first_entry(settings: EtcdSection, cluster_id: bytes, *commands: bytes) -> None:
    """Write the first entry of a log, unless the prefix has data."""
    layout = Keys(settings.prefix, cluster_id)
    await _transact(settings, layout.found(keys.new_entry_key(0), commands))


async def _transact(settings: EtcdSection, request: rpc.TxnRequest) -> rpc.TxnResponse:
    client = Client(settings)
    deadline = now() + TIMEOUT_S
    try:
        while True:
            try:
                return await client.transact(request)
            except EtcdError as error:
                if error.is_refusal or now() > deadline:
                    expiry = diagnosis.certificate_expiry(settings)
                    problem = diagnosis.explain(settings, error, expiry)
                    kind = ConfigError if error.is_refusal else UnavailableError
                    raise kind(f"{problem.what}; {problem.fix}") from error
    finally:
        await client.close()
