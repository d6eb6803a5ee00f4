"""A user-space network emulator: forwards frames between interfaces with delay and loss.

``python -m wgmap_chaos.lab.netem --control SOCKET [--delay MS] [--loss PERCENT] FROM:TO ...`` runs
in the namespace of the interfaces. Each pair is one direction, so a two-way link is ``A:B B:A``.
All pairs share one ``Quality``; a ``Detour`` adds delay from one interface to one MAC address.
``RelayControl`` reads and changes both at run time. It exists because test kernels lack netem.
The lab calls this process the *relay*. It is unrelated to the map servers' relay for NATs.

Senders must have offloads turned off, since only complete frames with checksums can be forwarded. A
pair queues at most QUEUE_FRAMES, and drops and counts further frames. A new delay applies to new
frames only, so frames may be reordered when it shrinks, as on a route change.
"""

import argparse
import ctypes
import gc
import heapq
import json
import os
import random
import re
import select
import signal
import socket
import struct
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, NamedTuple

from wgmap.errors import WgmapError

QUEUE_FRAMES = 8192  # for each pair: 80 Mbit/s of full frames at 1 s of delay
MAX_DELAY_MS = 10_000.0
_RECEIVE_BYTES = 4 << 20
_FRAME_BYTES = 1 << 16
_BATCH = 64  # frames read from one interface before the next one's turn
_MESSAGE_BYTES = 1 << 17  # large enough for MAX_DETOURS
_ETH_P_ALL = 3
_SOL_PACKET = 263
_PACKET_IGNORE_OUTGOING = 23
_SO_RCVBUFFORCE = 33
_SO_TIMESTAMPNS = 35
_TIMESPEC = struct.Struct("=qq")
_PR_SET_TIMERSLACK = 29
# A sleep overshoots by 50 to 200 us, so the relay wakes this much early and then spins. No frame
# leaves early.
_WAKE_S = 100e-6
_STOP = {"stop": True}
_ANCILLARY_BYTES = 64
_MAC = re.compile(r"([0-9a-f]{2}:){5}[0-9a-f]{2}")
_MAC_BYTES = 6
MAX_DETOURS = 1000
_NICE = -15  # waiting for the CPU would add unintended delay


class RelayError(WgmapError):
    """The network emulator is not running, or rejected a request."""


@dataclass(frozen=True, slots=True)
class Quality:
    """The impairments that apply to every frame."""

    delay_ms: float = 0.0  # one way
    loss_percent: float = 0.0
    duplicate_percent: float = 0.0
    jitter_ms: float = 0.0  # maximum random extra delay, which reorders frames

    def __post_init__(self) -> None:
        for name, value in (("delay", self.delay_ms), ("jitter", self.jitter_ms)):
            if not 0 <= value <= MAX_DELAY_MS:
                raise RelayError(f"{name} must be 0 to {MAX_DELAY_MS:.0f} ms, not {value}")
        for name, value in (("loss", self.loss_percent), ("duplicate", self.duplicate_percent)):
            if not 0 <= value <= 100:
                raise RelayError(f"{name} must be 0 to 100 percent, not {value}")

    @property
    def perfect(self) -> bool:
        """Whether there is no delay, loss, duplication or jitter."""
        return self == Quality()


@dataclass(frozen=True, slots=True)
class Detour:
    """Extra delay for the frames from one interface to one MAC address."""

    source: str  # the interface that they are read from
    destination: str  # MAC address, aa:bb:cc:dd:ee:ff
    extra_ms: float

    def __post_init__(self) -> None:
        if not 0 <= self.extra_ms <= MAX_DELAY_MS:
            raise RelayError(f"a detour takes 0 to {MAX_DELAY_MS:.0f} ms, not {self.extra_ms}")
        if not _MAC.fullmatch(self.destination):
            raise RelayError(f"{self.destination!r} is no MAC address")

    @property
    def mac(self) -> bytes:
        """The destination MAC address as bytes, as it appears in a frame."""
        return bytes.fromhex(self.destination.replace(":", ""))


@dataclass(slots=True)
class Counters:
    """The emulator's frame counters since its start."""

    forwarded: int = 0
    lost: int = 0  # on purpose
    duplicated: int = 0  # on purpose
    overtaken: int = 0  # by a frame of the same pair that came later
    overflowed: int = 0  # the queue was full
    refused: int = 0  # the output interface was down or full, or the frame too long


class _QueuedFrame(NamedTuple):
    due: float
    order: int
    pair: int
    frame: bytes


class Wire:
    """The queue of frames in transit. It does no I/O, and is given the time."""

    def __init__(self, quality: Quality, pairs: int, rng: random.Random) -> None:
        """Start empty; ``rng`` decides which frames are lost."""
        self.quality = quality
        self.counters = Counters()
        self.extra_ms: dict[tuple[int, bytes], float] = {}  # by pair and destination
        self._rng = rng
        self._queued = [0] * pairs
        self._newest = [0] * pairs  # order of the newest frame that left
        self._heap: list[_QueuedFrame] = []
        self._order = 0

    def __len__(self) -> int:
        """Return the number of frames in transit."""
        return len(self._heap)

    def accept(self, now: float, pair: int, frame: bytes) -> None:
        """Queue or drop a frame that arrived at ``now`` (seconds)."""
        loss = self.quality.loss_percent
        if loss and self._rng.random() * 100 < loss:
            self.counters.lost += 1
        elif self._queued[pair] >= QUEUE_FRAMES:
            self.counters.overflowed += 1
        else:
            self._push(now, pair, frame)
            duplicate_percent = self.quality.duplicate_percent
            has_capacity = self._queued[pair] < QUEUE_FRAMES
            if duplicate_percent and has_capacity and self._rng.random() * 100 < duplicate_percent:
                self.counters.duplicated += 1
                self._push(now, pair, frame)

    def _push(self, now: float, pair: int, frame: bytes) -> None:
        self._queued[pair] += 1
        self._order += 1
        extra_ms = self.extra_ms.get((pair, frame[:_MAC_BYTES]), 0.0)
        if jitter_ms := self.quality.jitter_ms:
            extra_ms += self._rng.random() * jitter_ms
        due = now + (self.quality.delay_ms + extra_ms) / 1000
        heapq.heappush(self._heap, _QueuedFrame(due, self._order, pair, frame))

    def due(self, now: float) -> Iterator[tuple[int, bytes]]:
        """Remove and yield the frames whose delay is over, each with its interface pair's index."""
        while self._heap and self._heap[0].due <= now:
            queued = heapq.heappop(self._heap)
            self._queued[queued.pair] -= 1
            self.counters.overtaken += queued.order < self._newest[queued.pair]
            self._newest[queued.pair] = max(queued.order, self._newest[queued.pair])
            yield queued.pair, queued.frame

    def next_due(self) -> float | None:
        """Return when the next frame is due; None when there is none."""
        return self._heap[0].due if self._heap else None


class Relay:
    """The network emulator: packet sockets and a control socket around a ``Wire``."""

    def __init__(self, pairs: list[tuple[str, str]], control: Path, quality: Quality) -> None:
        """Open the sockets, the control socket last as a sign of readiness; raises RelayError."""
        rng = random.Random()  # noqa: S311  # losses, not secrets
        self.wire = Wire(quality, len(pairs), rng)
        self._numbers = {source: number for number, (source, _) in enumerate(pairs)}
        self._detours: tuple[Detour, ...] = ()
        self._poll = select.epoll()
        self._outputs = [_output(target) for _, target in pairs]
        self._inputs: dict[int, tuple[int, socket.socket]] = {}
        for number, (source, _) in enumerate(pairs):
            sock = _input(source)
            self._inputs[sock.fileno()] = (number, sock)
            self._poll.register(sock, select.EPOLLIN)
        self._control = _listen(control)
        self._poll.register(self._control, select.EPOLLIN)
        self._stopping = False

    def run(self) -> None:
        """Forward frames until a stop request arrives."""
        while not self._stopping:
            self._wait()
            for descriptor, _ in self._poll.poll(0):
                if descriptor == self._control.fileno():
                    self._on_control()
                else:
                    self._read(*self._inputs[descriptor])
            self._send()

    def _wait(self) -> None:
        # select has microsecond resolution, whereas epoll rounds up to milliseconds.
        due = self.wire.next_due()
        timeout = None if due is None else max(0.0, due - _WAKE_S - time.monotonic())
        select.select([self._poll.fileno()], [], [], timeout)

    def _read(self, pair: int, source: socket.socket) -> None:
        # Kernel timestamps are wall time, so read both clocks together to convert them.
        offset = time.monotonic() - time.clock_gettime(time.CLOCK_REALTIME)
        for _ in range(_BATCH):
            try:
                frame, ancillary, _, _ = source.recvmsg(_FRAME_BYTES, _ANCILLARY_BYTES)
            except OSError:  # nothing left, or the interface is down for now
                return
            self.wire.accept(_arrival_time(ancillary) + offset, pair, frame)

    def _send(self) -> None:
        counters = self.wire.counters
        for pair, frame in self.wire.due(time.monotonic()):
            try:
                self._outputs[pair].send(frame)
                counters.forwarded += 1
            except OSError:
                counters.refused += 1

    def _on_control(self) -> None:
        try:
            connection, _ = self._control.accept()
        except OSError:
            return
        with connection:
            connection.settimeout(0.1)  # a slow client must not delay frames
            try:
                connection.send(json.dumps(self._handle(connection.recv(_MESSAGE_BYTES))).encode())
            except OSError:
                return

    def _handle(self, request: bytes) -> dict[str, Any]:
        try:
            command = json.loads(request)
            if command == _STOP:
                self._stopping = True
            elif "detours" in command:
                self._divert(tuple(Detour(**detour) for detour in command["detours"]))
            elif command:
                self.wire.quality = Quality(**command)
        except (ValueError, TypeError, RelayError) as error:
            return {"error": str(error)}
        return {
            "quality": asdict(self.wire.quality),
            "detours": [asdict(detour) for detour in self._detours],
            "queued": len(self.wire),
            "counters": asdict(self.wire.counters),
        }

    def _divert(self, detours: tuple[Detour, ...]) -> None:
        if len(detours) > MAX_DETOURS:
            raise RelayError(f"at most {MAX_DETOURS} detours, not {len(detours)}")
        for detour in detours:
            if detour.source not in self._numbers:
                raise RelayError(f"nothing is read from {detour.source!r}")
        self.wire.extra_ms = {
            (self._numbers[detour.source], detour.mac): detour.extra_ms for detour in detours
        }
        self._detours = detours


@dataclass(frozen=True, slots=True)
class RelayStatus:
    """The settings and counters of a running network emulator."""

    quality: Quality
    detours: tuple[Detour, ...]
    queued: int
    counters: Counters


class RelayControl:
    """A client of the network emulator's control socket."""

    def __init__(self, path: Path, timeout_s: float = 5.0) -> None:
        self._path = path
        self._timeout = timeout_s

    def status(self) -> RelayStatus:
        """Return the emulator's settings and counters; raises RelayError."""
        return self._request({})

    def set(self, quality: Quality) -> RelayStatus:
        """Set the emulator's delay, loss, duplication and jitter; raises RelayError."""
        return self._request(asdict(quality))

    def divert(self, detours: Iterable[Detour]) -> RelayStatus:
        """Replace all per-destination extra delays by these; raises RelayError."""
        return self._request({"detours": [asdict(detour) for detour in detours]})

    def stop(self) -> RelayStatus:
        """Stop the emulator, losing the frames in transit. Raises RelayError."""
        return self._request(_STOP)

    def _request(self, request: Mapping[str, Any]) -> RelayStatus:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as client:
            client.settimeout(self._timeout)
            try:
                client.connect(str(self._path))
                client.send(json.dumps(request).encode())
                answer = json.loads(client.recv(_MESSAGE_BYTES) or b"{}")
            except (OSError, ValueError) as error:
                raise RelayError(f"no answer from the relay at {self._path}: {error}") from error
        if "error" in answer or not answer:
            raise RelayError(answer.get("error", "the relay hung up"))
        return RelayStatus(
            Quality(**answer["quality"]),
            tuple(Detour(**detour) for detour in answer["detours"]),
            answer["queued"],
            Counters(**answer["counters"]),
        )


def _arrival_time(ancillary: list[tuple[int, int, bytes]]) -> float:
    """Return the kernel's receive timestamp of a frame: wall time in seconds."""
    for level, kind, data in ancillary:
        if level == socket.SOL_SOCKET and kind == _SO_TIMESTAMPNS and len(data) == _TIMESPEC.size:
            seconds, nanoseconds = map(int, _TIMESPEC.unpack(data))
            return seconds + nanoseconds / 1e9
    return time.clock_gettime(time.CLOCK_REALTIME)


def _input(interface: str) -> socket.socket:
    sock = _packet_socket(interface, _ETH_P_ALL)
    sock.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
    sock.setsockopt(_SOL_PACKET, _PACKET_IGNORE_OUTGOING, 1)
    sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _RECEIVE_BYTES)
    return sock


def _output(interface: str) -> socket.socket:
    return _packet_socket(interface, 0)  # protocol 0: it receives nothing


def _packet_socket(interface: str, protocol: int) -> socket.socket:
    sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    sock.setblocking(False)
    try:
        sock.bind((interface, protocol))
    except OSError as error:
        sock.close()
        raise RelayError(f"{interface}: {error.strerror}") from error
    return sock


def _listen(path: Path) -> socket.socket:
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.setblocking(False)
    path.unlink(missing_ok=True)
    listener.bind(str(path))
    path.chmod(0o600)
    listener.listen()
    return listener


def _pair(text: str) -> tuple[str, str]:
    source, colon, target = text.partition(":")
    if not (source and colon and target):
        raise argparse.ArgumentTypeError(f"{text!r} is not FROM:TO")
    return source, target


def main(arguments: list[str] | None = None) -> int:
    """Run the network emulator until SIGTERM."""
    parser = argparse.ArgumentParser(prog="wgmap-chaos-relay")
    parser.add_argument("--control", type=Path, required=True)
    parser.add_argument("--delay", type=float, default=0.0, metavar="MS")
    parser.add_argument("--loss", type=float, default=0.0, metavar="PERCENT")
    parser.add_argument("pairs", type=_pair, nargs="*", metavar="FROM:TO")
    options = parser.parse_args(arguments)
    gc.disable()  # nothing here is cyclic, and a pause would be a delay
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    ctypes.CDLL(None).prctl(_PR_SET_TIMERSLACK, 1, 0, 0, 0)  # ns; the default is 50 us
    try:
        os.setpriority(os.PRIO_PROCESS, 0, _NICE)
    except PermissionError:
        print("relay: not allowed to raise its priority; delays will be less exact")
    try:
        Relay(options.pairs, options.control, Quality(options.delay, options.loss)).run()
    except WgmapError as error:
        print(f"relay: {error}", file=sys.stderr)
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())
