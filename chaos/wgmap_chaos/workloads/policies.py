"""Access rules that open and close a port again and again, and probes that try to get through.

Every policy allows what the other workloads need. The port that changes concerns only the agents:
a notification to the simulated clients at each change would hide those that they have missed.
The first device counts as an agent. The second does not, so its gateway must tell the two apart.
"""

import asyncio
import itertools
import json
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from random import Random

from wgmap.cli.api_client import Client
from wgmap.clock import now
from wgmap_chaos.history.records import Op, PortProbes, Record
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.topology import DEFAULT_TENANT
from wgmap_chaos.lab.waiting import until
from wgmap_chaos.workloads.flow import FLOW_PORT, FlowRecord, OneWayFlow
from wgmap_chaos.workloads.flow_process import Pair, default_pairs, ends
from wgmap_chaos.workloads.gateways import PROBE_PORT
from wgmap_chaos.workloads.operators import insist, operate

PATH = "/v1/policy"
TAG = "agent"
TOGGLED_PORT = 7100
FORBIDDEN_PORT = 7101
EVERYBODY = ("*", "* 0.0.0.0/0", "* ::/0")  # all peers, and the networks that they route
FIRST_OPEN_S = 2.0  # One closing falls into the warm-up, where no fault excuses a delay.
OPEN_S = (1.0, 5.0)
CLOSED_S = (8.0, 15.0)  # longer than the bound for a notification
SILENCE_S = 3.0  # without an arrival, after which the port counts as closed at the end of a run
SPREAD_S = 5.0  # the bound for a notification
POLL_S = 0.5


def rule(
    name: str, sources: Sequence[str], destinations: Sequence[str], ports: Sequence[str]
) -> str:
    """Return a rule of a policy file."""
    lists = {"from": sources, "to": destinations, "ports": ports}
    lines = (f"{key} = {json.dumps(items)}\n" for key, items in lists.items())
    return f"[rules.{name}]\n{''.join(lines)}"


async def apply_everywhere(lab: Lab, text: str) -> None:
    """Apply a policy, and wait until every server has confirmed it. Raises LabError."""

    async def is_confirmed() -> bool:
        result = await lab.change("PUT", PATH, {"text": text})
        return not result["unconfirmed"]

    await until(is_confirmed, "all servers confirm the policy")


class Policies:
    """Changes the policy, and probes two ports along each flow: TOGGLED_PORT and FORBIDDEN_PORT."""

    def __init__(
        self, lab: Lab, rate: float, rng: Random, record: Callable[[Record], None]
    ) -> None:
        """``rate``: probes of each port per second. With 0 or no flows, there is no policy."""
        self._lab = lab
        self._rate = rate
        self._rng = rng
        self._record = record
        self._pairs = default_pairs(lab) if rate else []
        self._tagged = [
            *lab.agents_of(DEFAULT_TENANT),
            *(device.name for device in lab.devices[:1]),
        ]
        self._probes: dict[tuple[Pair, int], FlowRecord] = {}
        self._serials = itertools.count()
        self._stopped = asyncio.Event()

    @asynccontextmanager
    async def enforced(self) -> AsyncIterator[None]:
        """Apply the first policy, send probes during the block, and record them afterwards.

        Enter it before the agents have tunnels, so that not even the first probe has an excuse.
        """
        if self._pairs:
            for name in self._tagged:
                await self._lab.change("PATCH", f"/v1/peers/{name}", {"tags": [TAG]})
            await apply_everywhere(self._lab, self._text(Op.OPEN))
            if self._lab.devices:
                await asyncio.sleep(SPREAD_S)  # Gateways have had tunnels since before the policy.
        async with AsyncExitStack() as stack:
            for pair, port in itertools.product(self._pairs, (FORBIDDEN_PORT, TOGGLED_PORT)):
                flow = await stack.enter_async_context(self._flow(pair, port))
                self._probes[pair, port] = flow.record
            yield
        for (pair, port), probes in self._probes.items():
            is_toggled = port == TOGGLED_PORT and {pair.source, pair.target} <= {*self._tagged}
            self._record(_to_record(pair, port, probes, is_toggled=is_toggled))

    async def run(self) -> None:
        """Close and open the port until stopped, and leave it closed. Raises LabError."""
        if not self._pairs:
            return
        await self._pause(FIRST_OPEN_S)
        await self._change(Op.CLOSE)
        while await self._pause(self._rng.uniform(*CLOSED_S)):
            await self._change(Op.OPEN)
            await self._pause(self._rng.uniform(*OPEN_S))
            await self._change(Op.CLOSE)

    def stop(self) -> None:
        """Open the port no more; call it once all faults are healed."""
        self._stopped.set()

    async def settle(self, converge_s: float) -> None:
        """Wait until no probe arrives any more, or until some were sent after ``converge_s``."""
        deadline = now() + converge_s + SILENCE_S
        while now() < min(deadline, self._last_arrival() + SILENCE_S):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)

    def _last_arrival(self) -> float:
        arrivals = (at for probes in self._probes.values() for at in probes.echoed.values())
        return max(arrivals, default=float("-inf"))

    def _flow(self, pair: Pair, port: int) -> OneWayFlow:
        return OneWayFlow(*ends(self._lab, pair), rate=self._rate, port=port, linger_s=0.0)

    async def _pause(self, seconds: float) -> bool:
        """Sleep unless stopped, and return whether the workload goes on."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self._stopped.wait(), seconds)
        return not self._stopped.is_set()

    def _text(self, op: Op) -> str:
        """Return a policy with a new ETag, in which the port is open or closed."""
        flow_ports = f"udp/{PROBE_PORT}-{FLOW_PORT + len(self._pairs)}"
        text = f"# Number {next(self._serials)}\n"
        text += rule("workloads", EVERYBODY, EVERYBODY, ["icmp", flow_ports])
        if op is Op.OPEN:
            text += rule("toggled", [TAG], [TAG], [f"udp/{TOGGLED_PORT}"])
        return text

    async def _change(self, op: Op) -> None:
        """Repeat a change until it succeeds; raises LabError if it fails without a fault."""
        body = {"text": self._text(op)}

        def request(client: Client) -> None:
            # Without If-Match, a paused server could perform an old opening after a closing.
            client.change("PUT", PATH, body, revision=client.get(PATH)["etag"])

        attempt = partial(operate, self._lab, self._rng, op, str(TOGGLED_PORT), request)
        await insist(attempt, self._stopped, self._record)


def _to_record(pair: Pair, port: int, probes: FlowRecord, *, is_toggled: bool) -> PortProbes:
    return PortProbes(
        name=pair.name,
        port=port,
        is_toggled=is_toggled,
        sent=tuple(probes.sent),
        arrived=tuple((probes.sent[number], at) for number, at in probes.echoed.items()),
    )
