"""The two requests that a shared gateway's machine sends to the map servers."""

from pathlib import Path

import msgspec

from wgmap import inputs
from wgmap.cli.api_client import Client, url_targets
from wgmap.config import MAX_FILE_BYTES
from wgmap.errors import ConfigError, UnavailableError
from wgmap.protocol.shared_gateways import (
    MACHINE_VERSION,
    VERSION_HEADER,
    SeatReport,
    TenantList,
    seat_path,
    tenants_path,
)
from wgmap.wg.keys import PublicKey
from wgmap_agent.shared_gateway.supervisor.config import SharedGatewayConfig

TIMEOUT_S = 10.0  # for one server


class Api:
    """A blocking client of the map servers' API, for one thread. Its methods raise WgmapError."""

    def __init__(self, config: SharedGatewayConfig, key: PublicKey) -> None:
        """Create the HTTP client for the map servers' API. Raises ConfigError.

        ``key`` is the public key of the secret from which the machine derives its tenants' keys.
        """
        self._config = config
        self._key = key
        targets = url_targets(config.servers, config.ca_file)
        self._client = Client(
            targets,
            token=lambda: read_text(config.token_file),
            headers={VERSION_HEADER: str(MACHINE_VERSION)},
        )
        self._cursor = ""  # of the list that was returned last; empty asks for the whole list

    def new_list(self) -> TenantList | None:
        """Return the list of tenants or its changes, for ``ListCopy.apply``; None without news.

        The caller must apply each answer before it asks again.
        """
        path = tenants_path(self._config.gateway, self._config.seat)
        etag = f'"{self._cursor}"' if self._cursor else ""
        answer = self._client.get_if_changed(path, etag, TIMEOUT_S)
        if answer is None:
            return None
        body, _ = answer  # A proxy may drop the ETag header, so the body's cursor counts.
        try:
            listed = msgspec.convert(body, TenantList)
        except msgspec.ValidationError as error:
            raise UnavailableError(f"the list of tenants is invalid: {error}") from error
        if listed.key != str(self._key):
            raise ConfigError(
                f"this is not the key of {listed.name}: its public key is {self._key}, not"
                f" {listed.key}. Give the key with which the gateway was added"
            )
        if listed.since and listed.since != self._cursor:
            self._cursor = ""
            raise UnavailableError("the server has sent the changes of another list of tenants")
        self._cursor = listed.cursor
        return listed

    def report(self, report: SeatReport) -> None:
        """Send the machine's status report to any one map server."""
        body = msgspec.json.encode(report)
        self._client.post(seat_path(self._config.gateway, self._config.seat), body, TIMEOUT_S)


def read_text(path: Path) -> str:
    """Return a file's text without the white space around it. Raises ConfigError."""
    return inputs.read_text(path, MAX_FILE_BYTES).strip()
