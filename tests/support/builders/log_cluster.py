"""The base class of a cluster on either engine, with all servers in the test's process."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Generic, TypeVar

import msgpack

from support.waiting import eventually
from wgmap_cluster.log.interface import LogError, ReplicatedLog

Engine = TypeVar("Engine", bound=ReplicatedLog)


class ListMachine:
    """A state machine that stores every command; ``apply`` returns their number."""

    def __init__(self) -> None:
        self.commands: list[bytes] = []
        self.indices: list[int] = []

    def apply(self, index: int, command: bytes) -> object:
        self.commands.append(command)
        self.indices.append(index)
        return len(self.commands)

    def snapshot(self) -> Iterable[bytes]:
        rows = list(zip(self.indices, self.commands, strict=True))
        return (msgpack.packb(rows[start : start + 50]) for start in range(0, len(rows), 50))

    def load(self, chunks: Iterator[bytes]) -> Callable[[], None]:
        rows = [row for chunk in chunks for row in msgpack.unpackb(chunk)]

        def install() -> None:
            self.indices = [index for index, _ in rows]
            self.commands = [command for _, command in rows]

        return install


class LogCluster(ABC, Generic[Engine]):
    """The servers ms1, ms2, ...; ``logs`` has the running ones."""

    def __init__(self, base: Path, count: int) -> None:
        self.base = base
        self.names = [f"ms{number}" for number in range(1, count + 1)]
        self.logs: dict[str, Engine] = {}
        self.new_machine: Callable[[], Any] = ListMachine
        self.machines: dict[str, Any] = {}
        self.failures: dict[str, LogError] = {}

    async def start(self, *names: str) -> None:
        for name in names or self.names:
            await self._start(name)

    async def stop(self, *names: str) -> None:
        for name in names or list(self.logs):
            await self.logs.pop(name).stop()

    async def leader(self) -> Engine:
        """Wait for a running leader that all running servers follow."""

        def names() -> set[str | None]:
            return {log.status().leader for log in self.logs.values()}

        await eventually(lambda: len(names()) == 1 and names() <= set(self.logs))
        (name,) = names()
        return self.logs[name or ""]

    def follower(self) -> Engine:
        """Return some server that does not lead."""
        return next(log for name, log in self.logs.items() if log.status().leader != name)

    def name_of(self, log: Engine) -> str:
        return next(name for name, other in self.logs.items() if other is log)

    @abstractmethod
    async def _start(self, name: str) -> None: ...

    @abstractmethod
    async def settled(self) -> None:
        """Wait until all running servers have applied the whole log."""

    @abstractmethod
    async def lose_quorum(self, keep: str) -> None:
        """Leave the server ``keep`` running without a quorum."""

    @abstractmethod
    async def regain_quorum(self) -> None:
        """Undo ``lose_quorum``."""

    @abstractmethod
    async def compact(self) -> None:
        """Take snapshots, so that a server that starts is restored from one."""
