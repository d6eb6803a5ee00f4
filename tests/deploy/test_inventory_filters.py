"""The Ansible filters that derive machines' addresses."""

import re
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

import wgmap
from support.ansible_plugins import COLLECTION, load
from wgmap_cluster.listeners import self_signed

INVENTORY = load("filter", "inventory")
SERVERS: dict[str, dict[str, Any]] = {
    "ms1.example": {},
    "ms2": {"ansible_host": "2001:db8::2", "map_server_mesh_port": 7},
    "ms3": {"ansible_host": "10.0.0.3", "map_server_endpoints": ["192.0.2.3:443", "other"]},
    "host4": {"map_server_name": "ms4", "map_server_endpoints": ["[2001:db8::4]:443"]},
    "removed": {"map_server_is_removed": True},
}


def value_in(file: str, name: str) -> str:
    """Return the text of a value at the top level of one of the collection's YAML files."""
    [value] = re.findall(rf"^{name}: (.*)", (COLLECTION / file).read_text(), re.MULTILINE)
    return str(value)


def test_a_mesh_peer_is_the_first_endpoint_with_the_port_of_the_mesh() -> None:
    assert INVENTORY.mesh_peers(SERVERS, SERVERS) == {
        "ms1.example": "ms1.example:51821",
        "ms2": "[2001:db8::2]:7",
        "ms3": "192.0.2.3:51821",
        "ms4": "[2001:db8::4]:51821",
    }


@pytest.mark.parametrize(
    ("variables", "urls"),
    [
        ({}, ["https://192.0.2.3:8443"]),
        ({"map_server_admin": {}}, []),
        ({"map_server_admin": {"certificate": "/etc/api.pem"}}, ["https://192.0.2.3:8443"]),
        ({"map_server_admin": {"listen": "[::]:443"}}, ["https://192.0.2.3:443"]),
        ({"map_server_admin": {"listen": "[fd00::3]:443"}}, ["https://[fd00::3]:443"]),
        ({"map_server_is_removed": True}, []),
    ],
)
def test_the_api_url_uses_the_listen_address_or_else_the_first_endpoint(
    variables: dict[str, Any], urls: list[str]
) -> None:
    assert INVENTORY.api_urls(["ms3"], {"ms3": SERVERS["ms3"] | variables}) == urls


def test_the_filters_constants_equal_the_defaults_of_the_role() -> None:
    defaults = "roles/map_server/defaults/main.yml"
    assert value_in(defaults, "map_server_mesh_port") == str(INVENTORY.MESH_PORT)
    assert value_in(defaults, "map_server_admin") == f'{{listen: "{INVENTORY.API_LISTEN}"}}'


def test_source_addresses_default_to_the_ansible_host() -> None:
    hostvars = SERVERS | {"ms2": SERVERS["ms2"] | {"common_addresses": ["192.0.2.2", "fd00::2"]}}
    found = INVENTORY.addresses(["ms1.example", "ms2", "ms3", "removed"], hostvars)
    assert found == ["ms1.example", "192.0.2.2", "fd00::2", "10.0.0.3"]


def pem(body: str) -> str:
    return f"-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n"


def surveyed(host: str, certificate: str, *, name: str = "", is_member: bool = True) -> object:
    settings = {"server": {"name": name or host}}
    server = {"settings": settings, "is_member": is_member, "certificate": certificate}
    return {"item": host, "server": server}


def test_only_a_member_on_its_own_machine_replaces_its_former_certificate() -> None:
    survey = [
        surveyed("asked", pem("new")),
        {"item": "off", "unreachable": True},
        surveyed("empty", pem("new"), is_member=False),
        surveyed("mistyped", pem("new"), name="asked"),
        surveyed("removed", pem("new")),
    ]
    hosts = "asked", "off", "empty", "mistyped", "removed"
    hostvars = {host: {"map_server_is_removed": host == "removed"} for host in hosts}
    former = "".join(f"# {host}\n{pem(host)}" for host in ("asked", "off", "removed", "gone"))
    found = INVENTORY.certificates(survey, hostvars, [f"# off\n{pem('stale')}", former.rstrip()])
    assert found == f"# asked\n{pem('new')}# off\n{pem('off')}"


def test_a_server_cannot_add_a_certificate_under_another_name() -> None:
    survey = [surveyed("ms1", f"{pem('own')}# ms2\n{pem('forged')}")]
    assert INVENTORY.certificates(survey, {"ms1": {}}, []) == f"# ms1\n{pem('own')}"


@pytest.mark.parametrize(
    ("listen", "port"), [("0.0.0.0:9342", 9342), ("[::]:443", 443), ("/run/a:1", 0), ("", 0)]
)
def test_listen_port_is_zero_for_a_unix_socket_or_a_disabled_listener(
    listen: str, port: int
) -> None:
    assert INVENTORY.listen_port(listen) == port


def test_the_collection_has_and_installs_the_release_of_this_checkout() -> None:
    assert value_in("galaxy.yml", "version") == wgmap.__version__
    assert value_in("roles/common/defaults/main.yml", "common_version") == wgmap.__version__


def test_a_group_of_the_same_name_in_another_tenant_has_other_members() -> None:
    hosts = {
        "r1": {"agent_group": "lan"},
        "r2": {"agent_group": "lan", "agent_tenant": "acme"},
        "web": {},
    }
    assert INVENTORY.members(hosts, hosts, "default", "LAN") == ["r1"]


def test_a_certificate_that_a_ca_has_issued_is_not_self_signed() -> None:
    own = self_signed.make("ms1", ["192.0.2.1"]).certificate
    template = x509.load_pem_x509_certificate(own)
    issued = x509.CertificateBuilder(
        issuer_name=x509.Name.from_rfc4514_string("CN=CA"),
        subject_name=template.subject,
        public_key=template.public_key(),
        serial_number=1,
        not_valid_before=template.not_valid_before_utc,
        not_valid_after=template.not_valid_after_utc,
    ).sign(Ed25519PrivateKey.generate(), None)
    assert INVENTORY.are_self_signed(own.decode())
    assert not INVENTORY.are_self_signed((own + issued.public_bytes(Encoding.PEM)).decode())
