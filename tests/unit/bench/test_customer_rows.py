"""The generated rows of the benchmarks with many tenants are those that the commands write."""

from hashlib import sha256

from bench.customers import rows
from support.builders.state_machine import Driver
from wgmap.identifiers import TenantId
from wgmap_cluster.state.commands import CreateToken, Enrol, NewPeer, SetPresence, SetTenant
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import Presence, Role, Token

TENANTS = 3


def add_by_commands(driver: Driver, tenant: TenantId) -> None:
    name = rows.tenant_name(tenant)
    driver.done(SetTenant(None, rows.ORIGIN, name=name))
    for host in rows.HOSTS:
        spec = PeerSpec(rows.PREFIXES[host])
        peer = NewPeer(f"host-{host}", tenant, spec, rows.control_key(tenant, host))
        driver.done(Enrol((peer,), rows.ORIGIN))
        driver.done(rows.registration(driver.machine.state.cluster, tenant, host))
        online = Presence(rows.peer_number(tenant, host), online=True, seen_s=rows.SEEN_S)
        driver.done(SetPresence((online,)))
    token = Token(name, sha256(rows.token_text(tenant).encode()).digest(), Role.ADMIN, tenant)
    driver.done(CreateToken(token, rows.ORIGIN))


def test_the_generated_rows_equal_those_of_the_commands_except_for_events() -> None:
    real = Driver()
    for tenant in range(1, TENANTS + 1):
        add_by_commands(real, TenantId(tenant))
    generated = Driver().machine.state

    rows.populate(generated, TENANTS)

    state = real.machine.state
    assert len(generated.peers) == TENANTS * len(rows.HOSTS)
    for expected, actual in zip(state.tables, generated.tables, strict=True):
        if expected is not state.events:
            assert dict(actual) == dict(expected)
