"""The two requests that a shared gateway's machine sends to the map servers."""

import hashlib
from pathlib import Path

import msgspec

from wgmap.cli.api_client import Client, url_targets
from wgmap.errors import ConfigError, UnavailableError
from wgmap.protocol.shared_gateways import (
    SeatReport,
    TenantBytes,
    TenantList,
    seat_path,
    tenants_path,
)
from wgmap.wg.keys import PublicKey
from wgmap_agent.tenants.config import TenantsConfig

TIMEOUT_S = 10.0  # for one server
MACHINE_ID = Path("/etc/machine-id")


class Api:
    """A blocking client for one thread. Its methods raise WgmapError."""

    def __init__(self, config: TenantsConfig, key: PublicKey) -> None:
        """``key`` is the public half of the machine's secret. Raises ConfigError."""
        self._config = config
        self._key = key
        self._machine = config.machine or _machine_id()
        targets = url_targets(config.servers, config.ca_file)
        self._client = Client(targets, token=lambda: read_text(config.token_file))
        self._etag = ""

    def new_list(self) -> TenantList | None:
        """Return the list of tenants, or None if it is the one that was returned last."""
        path = tenants_path(self._config.gateway)
        answer = self._client.get_if_changed(path, self._etag, TIMEOUT_S)
        if answer is None:
            return None
        body, etag = answer
        try:
            listed = msgspec.convert(body, TenantList)
        except msgspec.ValidationError as error:
            raise UnavailableError(f"the list of tenants is invalid: {error}") from error
        if listed.key != str(self._key):
            raise ConfigError(
                f"this is not the key of {listed.name}: its public key is {self._key}, not"
                f" {listed.key}. Give the key with which the gateway was added"
            )
        self._etag = etag
        return listed

    def report(self, problems: dict[str, str], counters: dict[str, TenantBytes]) -> None:
        """Claim the seat with a report. Raises ConflictError if another machine has the seat."""
        body = msgspec.json.encode(SeatReport(self._machine, problems, counters))
        self._client.post(seat_path(self._config.gateway, self._config.seat), body, TIMEOUT_S)


def read_text(path: Path) -> str:
    """Return a file's text without the white space around it. Raises ConfigError."""
    try:
        return path.read_text(errors="replace").strip()
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from error


def _machine_id() -> str:
    """Return a hash of the machine's ID, which is confidential according to machine-id(5)."""
    return hashlib.blake2s(read_text(MACHINE_ID).encode(), digest_size=8, key=b"wgmap").hexdigest()
