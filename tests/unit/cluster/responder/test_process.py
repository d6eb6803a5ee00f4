"""A real responder process on loopback, fed by the test in the replica's place."""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from msgspec.structs import replace

from bench.support.fake_replica import Responder, fill, listening
from support.builders.tables import CLUSTER, Network, enrolled, key, mapped, packed, request
from support.fakes.responder import map_register
from support.waiting import TIMEOUT_S
from wgmap.identifiers import PeerNumber
from wgmap.lisp.codec import decode, encode
from wgmap.lisp.messages import MapNotify, MapNotifyAck, MapReply
from wgmap_cluster.responder import runner
from wgmap_cluster.responder.actions import Action
from wgmap_cluster.runtime import watchdog
from wgmap_cluster.state.commands import Register
from wgmap_cluster.state.rows import Peer, Registration
from wgmap_cluster.stream.messages import (
    Attach,
    Barrier,
    BarrierDone,
    Frame,
    Propose,
    ProposeResult,
    ResponderNote,
    ToReplica,
)


def at(peer: Peer, address: str) -> Peer:
    """Give a peer a loopback address."""
    return replace(peer, control_address=packed(address))


ROWS = (
    CLUSTER,
    at(enrolled("a1", "10.66.1.0/24"), "127.0.0.11"),
    at(enrolled("a2"), "127.0.0.12"),
    mapped("a1", "10.66.1.1/32"),
    mapped("a2", "10.66.2.1/32"),
)


class Agent:
    """A UDP socket on an address of its own, port 4342."""

    def __init__(self, address: str, server: tuple[str, int]) -> None:
        self.sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self.sock.bind((address, 4342))
        self.server = server

    def send(self, data: bytes) -> None:
        self.sock.sendto(data, self.server)

    async def receive(self) -> bytes:
        """Return the next datagram, skipping repeats of the announcement."""
        while isinstance(message := decode(data := await self.receive_any()), MapNotify):
            if message.xtr is None or message.records:
                break
        return data

    async def receive_any(self) -> bytes:
        loop = asyncio.get_running_loop()
        return await asyncio.wait_for(loop.sock_recv(self.sock, 4096), TIMEOUT_S)

    async def ask(self, eid: str) -> MapReply:
        """Look an EID up. A push that we acknowledged late may be repeated before the reply."""
        self.send(request(eid))
        while isinstance(reply := decode(await self.receive()), MapNotify):
            pass
        assert isinstance(reply, MapReply)
        return reply


class Rig:
    """The process, its UDP socket and the replica's end of its link."""

    def __init__(self, directory: Path, came: asyncio.Queue[Responder]) -> None:
        self.directory = directory
        self._came = came
        self.udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.udp.bind(("127.0.0.10", 0))
        self.ready, self._ready_write = os.pipe()
        self.config = directory / "server.toml"
        self.config.write_text(
            f'[server]\nname = "ms1"\nstate_dir = "{directory}"\n'
            '[control]\ninsecure_listen = "127.0.0.10:4342"\n'
        )
        self.process = self.start()
        self.link: Responder | None = None
        self._waiting: list[ToReplica] = []

    def start(self) -> subprocess.Popen[bytes]:
        fds = (self.udp.fileno(), self._ready_write)
        command = [sys.executable, "-m", "wgmap_cluster.responder", "--config", str(self.config)]
        command += ["--socket-fd", str(fds[0]), "--secret-fd", "0"]
        environment = os.environ | {watchdog.PIPE_VARIABLE: str(fds[1])}
        with Path("/dev/urandom").open("rb") as secret:
            return subprocess.Popen(command, pass_fds=fds, env=environment, stdin=secret)

    async def attached(self) -> Attach:
        self.link = await asyncio.wait_for(self._came.get(), TIMEOUT_S)
        first = await self.told(lambda _: True)
        assert isinstance(first, Attach)
        return first

    async def told(self, wanted: Callable[[ToReplica], bool]) -> ToReplica:
        assert self.link
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                while self._waiting:
                    if wanted(message := self._waiting.pop(0)):
                        return message
                self._waiting += await self.link.receive()

    def agent(self, address: str) -> Agent:
        return Agent(address, self.udp.getsockname())

    async def close(self) -> None:
        self.process.kill()
        self.process.wait()
        if self.link:
            await self.link.close()
        self.udp.close()
        os.close(self.ready)
        os.close(self._ready_write)


@pytest_asyncio.fixture
async def rig(tmp_path: Path) -> AsyncIterator[Rig]:
    async with listening(tmp_path) as came:
        rig = Rig(tmp_path, came)
        yield rig
        await rig.close()


async def _until_ready(rig: Rig) -> None:
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(TIMEOUT_S):
        while await loop.run_in_executor(None, os.read, rig.ready, 1) != watchdog.READY:
            pass


@pytest.mark.slow
async def test_the_responder_answers_notifies_registers_and_survives_the_death_of_its_replica(
    rig: Rig,
) -> None:
    assert await rig.attached() == Attach(0, b"")
    assert rig.link
    first = rig.agent("127.0.0.11")
    second = rig.agent("127.0.0.12")
    with first.sock, second.sock:
        await fill(rig.link, ROWS, 5, 60.0)
        await _until_ready(rig)
        await _announced(first)
        await _announced(second)
        reply = await first.ask("10.66.2.1/32")
        assert reply.records[0].authoritative
        assert reply.records[0].locators[0].key == key("a2")
        await _notified(second)

        await _registered(rig, first)
        await _refreshed(rig, first)

        first.send(b"\xff garbage")
        note = await rig.told(
            lambda m: isinstance(m, ResponderNote) and "rejected.malformed" in m.counters
        )
        assert isinstance(note, ResponderNote)
        assert note.counters["index"] == 7

        await rig.link.close()  # the replica dies: answers continue, and the index is offered again
        assert (await first.ask("10.66.2.1/32")).records[0].authoritative
        assert await rig.attached() == Attach(7, CLUSTER.id)
        assert rig.process.poll() is None


async def _announced(agent: Agent) -> None:
    """Receive the sync token that a new responder sends unasked, and acknowledge it."""
    notify = decode(await agent.receive_any())
    assert isinstance(notify, MapNotify)
    assert notify.xtr is not None
    assert notify.records == ()
    agent.send(encode(MapNotifyAck(notify.nonce, (), xtr=notify.xtr)))


async def _notified(agent: Agent) -> None:
    notify = decode(await agent.receive())
    assert isinstance(notify, MapNotify)
    assert notify.records[0].locators[0].key == key("a1")
    if notify.want_ack:
        agent.send(encode(MapNotifyAck(notify.nonce, notify.records)))


async def _registered(rig: Rig, agent: Agent) -> None:
    agent.send(map_register(1, "10.66.1.1/32", at="127.0.0.11"))
    asked = await rig.told(lambda m: isinstance(m, Propose))
    assert isinstance(asked, Propose)
    assert isinstance(asked.command, Register)
    assert rig.link
    rig.link.send(
        Frame(
            6,
            (mapped("a1", "10.66.1.1/32", version=7), Registration(PeerNumber(1), 0, b"", 0.0, 60)),
        ),
        ProposeResult(asked.number, True),
    )
    answer = decode(await agent.receive())
    assert isinstance(answer, MapNotify)
    assert (answer.nonce, answer.records[0].version) == (1, 7)


async def _refreshed(rig: Rig, agent: Agent) -> None:
    agent.send(request("10.66.2.1/32", refresh=True))
    barrier = await rig.told(lambda m: isinstance(m, Barrier))
    assert isinstance(barrier, Barrier)
    assert rig.link
    changed = mapped("a2", "10.66.2.1/32", version=2)
    rig.link.send(Frame(7, (changed,)), BarrierDone(barrier.number, ok=True))
    while not isinstance(message := decode(await agent.receive()), MapReply):
        assert isinstance(message, MapNotify)  # the change is pushed as well
        agent.send(encode(MapNotifyAck(message.nonce, message.records)))
    assert message.records[0].version == 2


async def test_an_error_with_one_datagram_leaves_the_next_ones_to_be_served(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    served: list[bytes] = []

    def serve(data: bytes, *_: object) -> list[Action]:
        served.append(data)
        return [] if len(served) > 1 else pytest.fail("an error that nobody thought of")

    service = Network(*ROWS).service
    monkeypatch.setattr(service, "serve", serve)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        responder = runner.Responder(service, udp, tmp_path)
        for register in (b"0", b"00"):
            responder._on_datagram(register, ("127.0.0.11", 4342))
            with contextlib.suppress(pytest.fail.Exception):
                responder._on_batch_read()
    assert served == [b"0", b"00"]


async def test_buffered_changes_do_not_starve_lookups(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = count(0.0, runner.SLICE_S / 4)
    fed = list[object]()
    monkeypatch.setattr(runner, "now", lambda: next(clock))

    class Buffered:
        async def receive(self) -> tuple[Frame, ...]:
            fed.append(frame := Frame(len(fed) + 100))
            return (frame,) if len(fed) < 100 else await asyncio.Future()

    link: Any = Buffered()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        responder = runner.Responder(Network(*ROWS).service, udp, tmp_path)
        responder._is_reading = responder._is_ready = True
        task = asyncio.create_task(responder._read_link(link))
        await asyncio.sleep(0)  # let it run until it yields
        task.cancel()
    assert 1 < len(fed) < 10


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_a_signal_stops_the_responder_cleanly(rig: Rig, number: int) -> None:
    await rig.attached()
    rig.process.send_signal(number)
    loop = asyncio.get_running_loop()
    code = await asyncio.wait_for(loop.run_in_executor(None, rig.process.wait), TIMEOUT_S)
    assert code == 0


@pytest.mark.slow
def test_a_wrong_configuration_or_socket_gives_a_one_line_error_and_an_exit_code(
    tmp_path: Path,
) -> None:
    config = tmp_path / "server.toml"
    config.write_text("[server]\nnam = 1\n")
    ended = _run(config)
    assert ended.returncode == 2
    assert "server.name" in ended.stderr
    assert ended.stderr.count("\n") == 1
    config.write_text(f'[server]\nname = "a"\nstate_dir = "{tmp_path}"\n')
    ended = _run(config)
    assert (ended.returncode, ended.stderr.count("\n")) == (1, 1)
    assert "socket-fd 0" in ended.stderr


def _run(config: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "wgmap_cluster.responder", "--config", str(config)]
    return subprocess.run(
        [*command, "--socket-fd", "0", "--secret-fd", "0"],
        check=False,
        capture_output=True,
        text=True,
        stdin=subprocess.DEVNULL,
    )
