"""A tenant's files follow from the list, but the servers cannot put just anything into them."""

import os
import tomllib
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from wgmap.errors import ConfigError
from wgmap.protocol import trust
from wgmap.protocol.shared_gateways import ListedMember, ListedTenant, derive_keys
from wgmap.wg.keys import PrivateKey
from wgmap_agent.shared_gateway import files, sandbox, supervisor
from wgmap_agent.shared_gateway.config import TenantsConfig
from wgmap_agent.shared_gateway.core import Core, Version
from wgmap_agent.shared_gateway.slots import Slots
from wgmap_agent.shared_gateway.supervisor import Supervisor

KEY = PrivateKey.generate()
THROWAWAY = PrivateKey.generate()
KEYS = derive_keys(THROWAWAY, KEY.public)
IDENTITY = f"""
control.prefix = "fd77::/64"
[[server]]
name = "ms1"
control_key = "{KEY.public}"
endpoint = "192.0.2.1"
control_address = "fd77::1"
[agent]
name = "edge-2"
tenant = "acme"
instance_id = 7
prefixes = ["10.66.254.2/32"]
overlay = ["10.66.0.0/16"]
"""


def make(
    key: PrivateKey = KEY,
    identity: str = IDENTITY,
    domain: str = "wgmap",
    max_age_hours: float | None = None,
) -> files.Files:
    tenant = ListedTenant(
        id="a",
        name="acme",
        slot=0,
        salt=str(THROWAWAY.public),
        gateway_key=str(KEYS.gateway.public),
        has_exit=False,
        resolvers=("10.66.255.1",),
        domain=domain,
        members=(ListedMember(2, str(KEYS.control[2].public), identity),),
    )
    return files.make_files(tenant, 2, key, (), max_age_hours)


def test_the_machines_enforced_max_age_is_written_to_each_tenants_configuration() -> None:
    assert "cache" not in tomllib.loads(make()["agent.toml"])
    settings = tomllib.loads(make(max_age_hours=12.0)["agent.toml"])
    assert settings["cache"] == {"max_age_hours": 12.0, "enforce_max_age": True}


def test_the_version_of_a_refused_tenant_changes_with_the_machines_enforced_max_age() -> None:
    def version(max_age_hours: float | None) -> Version:
        machine = Mock(_config=Mock(enforced_max_age_hours=max_age_hours), _next_plan=None)
        listed = Mock(tenants=[Mock(id="a", slot=0, members=())])
        plan = supervisor.Supervisor._make_plan(machine, listed, Mock(resolvers=()))
        assert plan.refusals
        return plan.version(0)

    assert version(None) == version(None) != version(12.0)


def test_a_tenants_agent_is_configured_never_to_change_its_control_port() -> None:
    assert tomllib.loads(make()["agent.toml"])["control"]["change_port"] is False


def test_a_list_entry_with_wrong_keys_or_injected_settings_is_refused() -> None:
    assert make()["control.key"] == KEYS.control[2].encode()
    with pytest.raises(ConfigError, match="do not follow from this machine's key"):
        make(key=PrivateKey.generate())
    with pytest.raises(ConfigError, match="managed_routes: unknown key"):
        make(identity=f"{IDENTITY}managed_routes = true")
    with pytest.raises(ConfigError, match="domain"):
        make(domain="x/\nconf-script=/bin/sh")


@pytest.mark.parametrize(
    "fields",
    [
        {"overlay": (b"x",)},
        {"pools": (b"x",)},
        {"name": "\033[2J"},
        {"domain": "a\nb"},
        {"fence": "\x9b2J"},
    ],
)
def test_a_correctly_signed_certificate_with_an_invalid_field_is_rejected(
    fields: dict[str, object],
) -> None:
    secret = bytes(32)
    signer = trust.public_key(secret)
    valid = trust.Certificate(trust.CertificateKind.HOST, signer, "edge-2", ())
    assert trust.verify(signer, trust.sign(secret, valid)).certificate == valid
    with pytest.raises(trust.UntrustedError, match="unreadable"):
        trust.verify(signer, trust.sign(secret, replace(valid, **fields)))


def test_any_error_in_an_entry_refuses_only_its_tenant(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "make_files", Mock(side_effect=[KeyError("\033"), {}]))
    listed = Mock(tenants=[Mock(slot=0), Mock(slot=1)])
    plan = Supervisor._make_plan(Mock(_next_plan=None), listed, Mock())
    assert list(plan.contents) == [1]
    assert plan.refusals[0].isprintable()


def test_new_settings_and_a_new_release_need_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    before = files.digest(make())
    assert files.digest(make()) == before
    assert files.digest(make(domain="corp")) != before
    plan = supervisor.Plan(Mock(), Mock(), {0: Mock(id="a")}, {0: make()}, {})
    version = plan.version(0)
    monkeypatch.setattr(supervisor, "__version__", "99")
    assert plan.version(0) != version


def test_a_new_python_needs_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    plan = supervisor.Plan(Mock(), Mock(), {0: Mock(id="a")}, {0: make()}, {})
    version = plan.version(0)
    monkeypatch.setattr("sys.implementation.cache_tag", "cpython-399")
    assert plan.version(0) != version


def test_only_a_public_overlay_is_fixed_in_a_tenants_configuration() -> None:
    assert "overlay" not in tomllib.loads(make()["agent.toml"])["agent"]
    public = make(identity=IDENTITY.replace("10.66.", "198.18.").replace("fd77", "2001:db8"))
    assert tomllib.loads(public["agent.toml"])["agent"]["overlay"] == ["198.18.0.0/16"]


def test_an_agent_starts_with_the_listed_identity_in_place_of_its_saved_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved = tmp_path / "0/state/identity.toml"
    saved.parent.mkdir(parents=True)
    saved.write_text("with the former servers")
    saved.parent.with_name(saved.name).write_text(make()[saved.name])
    monkeypatch.setattr(sandbox, "HOME", tmp_path / "0")
    sandbox._link_files()
    assert saved.read_text() == IDENTITY


def test_a_slot_gets_its_credentials_only_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    slots = Slots(Mock(TenantsConfig, directory=tmp_path, first_uid=os.getuid(), launcher=""))
    (tmp_path / "0/state").mkdir(parents=True)
    for text in ("new", "old"):
        slots.write(0, {"trust.key": text, "agent.toml": text})
    monkeypatch.setattr(sandbox, "HOME", tmp_path / "0")
    sandbox._link_files()
    assert (tmp_path / "0/agent.toml").read_text() == "old"
    assert (tmp_path / "0/state/trust.key").read_text() == "new"


def test_a_change_of_certified_settings_empties_a_slot_unless_the_entry_is_refused() -> None:
    core = Core()
    installed = {0: Version("a", "files", "signer")}
    core.on_list({0: Version("a", "other files")}, {0: "its certificate has another domain"})
    assert core.removals(installed) == []
    core.on_list({0: Version("a", "other files")}, {})
    assert core.removals(installed) == [0]
    assert core.starts(0, installed, {0}) == {}
