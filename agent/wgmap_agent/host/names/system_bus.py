"""Method calls on the D-Bus system bus, which a host may lack, gain or restart at any time."""

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from wgmap.errors import UnavailableError

DEFAULT_SOCKET = Path("/var/run/dbus/system_bus_socket")
TIMEOUT_S = 5.0
_NOT_RUNNING = {
    "org.freedesktop.DBus.Error.NameHasNoOwner",
    "org.freedesktop.DBus.Error.ServiceUnknown",
}


class NotRunningError(UnavailableError):
    """The bus or the service does not run on this host."""


class RefusedError(UnavailableError):
    """A D-Bus method returned an error."""


class SystemBus:
    """A client of one D-Bus service, for one call at a time. It connects when needed."""

    def __init__(self, service: str) -> None:
        self._service = service
        self._connection: Any = None

    async def call(self, path: str, method: str, signature: str, *arguments: object) -> Any:
        """Call ``method``, which is INTERFACE.MEMBER, and return the tuple of its results.

        A stopped service is not started. Raises NotRunningError, RefusedError or UnavailableError.
        """
        if "DBUS_SYSTEM_BUS_ADDRESS" not in os.environ and not DEFAULT_SOCKET.exists():  # noqa: ASYNC240
            raise NotRunningError("this host has no system bus")
        # The import is lazy, so that hosts without a bus do not pay for it.
        import jeepney.io.asyncio  # noqa: PLC0415

        interface, _, member = method.rpartition(".")
        address = jeepney.DBusAddress(path, self._service, interface)
        request = jeepney.new_method_call(address, member, signature, arguments)
        request.header.flags |= jeepney.MessageFlag.no_auto_start
        try:
            async with asyncio.timeout(TIMEOUT_S):
                if self._connection is None:
                    self._connection = await jeepney.io.asyncio.open_dbus_connection("SYSTEM")
                serial = next(self._connection.outgoing_serial)
                await self._connection.send(request, serial=serial)
                reply = await self._connection.receive()
                while reply.header.fields.get(jeepney.HeaderFields.reply_serial) != serial:
                    reply = await self._connection.receive()
        except (FileNotFoundError, ConnectionRefusedError) as error:
            raise NotRunningError("the system bus does not run") from error
        except (
            OSError,
            EOFError,
            ValueError,  # a failed authentication, or an invalid address or message
            RuntimeError,  # an address of another transport
            jeepney.DBusErrorResponse,
            jeepney.io.common.RouterClosed,
        ) as error:
            await self.close()
            raise UnavailableError(f"{member} on the system bus: {error!r}") from error
        error_name = reply.header.fields.get(jeepney.HeaderFields.error_name)
        if error_name in _NOT_RUNNING:
            raise NotRunningError(f"{self._service} does not run")
        if error_name is not None:
            raise RefusedError(f"{member}: {reply.body[0] if reply.body else error_name}")
        return reply.body

    async def close(self) -> None:
        """Disconnect. The next call connects again."""
        connection = self._connection
        self._connection = None
        if connection is not None:
            with suppress(OSError):
                await connection.close()
