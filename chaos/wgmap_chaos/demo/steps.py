"""The steps of the demo. Each waits for its effect, and prints how long that took.

No time is judged, because the reader's machine may be slow or busy. A step fails only if its result
is wrong, or if it is stuck. Start reading at ``Demo.run``.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, closing
from functools import partial
from statistics import median
from typing import Any

from wgmap.addresses import IPAddress
from wgmap.clock import now
from wgmap.errors import WgmapError
from wgmap_chaos.demo.connection import Connection, connected
from wgmap_chaos.demo.timeline import FirstContact, Timeline
from wgmap_chaos.faults import etcd, gateways, servers
from wgmap_chaos.lab import commands
from wgmap_chaos.lab.by_hand import NamesByHand, TunnelByHand
from wgmap_chaos.lab.gateways import DOMAIN
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.waiting import STUCK_S, Deadline, time_scale, until, until_true
from wgmap_chaos.workloads import by_name, thief, unlocks
from wgmap_chaos.workloads.flow import Flow, FlowRecord
from wgmap_chaos.workloads.policies import apply_everywhere, rule

STEP_S = 5 * STUCK_S  # for a whole step, some of whose waits have no limit of their own
NAME_DELAY_MS = 20  # one way
PROBE_INTERVAL_S = 0.01
QUIET_S = 1.0  # undisturbed traffic around each fault, so that the picture shows the contrast
HINT_S = 2.0  # for the holder to tell the other gateway of a new device
UNLOCK_S = 3
SSH = 22
DATABASE = 5432


class Demo:
    """Runs the steps in a signed lab with three servers, four agents and two bare hosts.

    One flow from a1 to a2 runs from their first contact through all faults. It shares the event
    loop with the steps, so no step may block: the picture would show that as an outage.
    """

    def __init__(self, lab: Lab, report: Callable[[str], None]) -> None:
        """Prepare the demo in a running lab; ``report`` is called to print each line of output."""
        self._lab = lab
        self._report = report
        self._agents = lab.file.agents
        a1, a2 = self._agents[:2]
        self._flow = Flow(a1.netns, a2.netns, a2.eids[0])
        self.timeline = Timeline(now(), self._flow.record)
        self.failures: list[str] = []

    async def run(self) -> None:
        """Run every step; one that raises an error counts as failed."""
        await self._step(
            f"From a name to a new peer's first reply, at {NAME_DELAY_MS} ms one way",
            partial(asyncio.to_thread, self._meet_by_name),
        )
        await self._step("First contacts of a1, one packet each", self._meet_all)
        async with self._flow:
            await self._step("A mapping, asked from every server", self._resolve_everywhere)
            await self._step(
                "The leader is killed (SIGKILL) under a flow and first contacts", self._kill_leader
            )
            if self._lab.plan.etcd:
                await self._step("etcd's leader is killed (SIGKILL)", self._kill_etcd_leader)
            await self._step("Both ends of a tunnel move at the same moment", self._move_both)
        await self._step("A phone with stock WireGuard joins through a gateway", self._add_device)
        await self._step("The phone is locked, is unlocked, and runs out", self._unlock_device)
        await self._step("A change of the access rules cuts an open connection", self._cut)
        await self._step("An attacker with root on a map server poses as a2", self._steal_server)

    def check(self, text: str, *, held: bool) -> None:
        """Print one measurement with its verdict, and remember a failure."""
        self._report(f"  {'ok  ' if held else 'FAIL'} {text}")
        if not held:
            self.failures.append(text)

    def passed(self, text: str) -> None:
        """Print a step's result as passed, after its awaited effect has occurred."""
        self.check(text, held=True)

    async def _step(self, title: str, step: Callable[[], Awaitable[None]]) -> None:
        self._report(f"\n{title}")
        try:
            async with asyncio.timeout(STEP_S * time_scale()):
                await step()
        except TimeoutError:
            self.check(f"{title}: stuck", held=False)
        except (WgmapError, OSError) as error:
            self.check(f"{title}: {error}", held=False)

    def _meet_by_name(self) -> None:
        """Time a1's first DNS query and ping to each peer, and compare with a static setup.

        The baseline is dnsmasq and hand-configured WireGuard. The tunnels are removed afterwards.
        """
        lab = self._lab
        source, *new_peers = self._agents
        by_hand_ms = []
        wgmap_ms = []
        with ExitStack() as stack:
            previous = commands.set_quality(lab.directory)
            stack.callback(commands.set_quality, lab.directory, previous.delay_ms)
            commands.set_quality(lab.directory, NAME_DELAY_MS)
            tunnel = stack.enter_context(closing(TunnelByHand(lab)))
            names = NamesByHand(lab, tunnel)
            lab.settle()  # To an agent, the new interface is a change of its addresses.
            for target in new_peers:
                tunnel.reset()
                by_hand_ms.append(
                    _until_reply_ms(partial(by_name.by_hand_ms, names, source, new_peers[0]))
                )
                wgmap_ms.append(_until_reply_ms(partial(by_name.through_wgmap_ms, source, target)))
            lab.settle()
            for target in new_peers:
                lab.forget(source, target)
        lab.settle()
        self.passed(
            f"dnsmasq and WireGuard configured by hand: {median(by_hand_ms):.1f} ms"
            f" (median of {len(new_peers)})"
        )
        ratio = median(wgmap_ms) / median(by_hand_ms)
        self.passed(f"wgmap: {median(wgmap_ms):.1f} ms, {ratio:.2f} times as long")

    async def _meet_all(self) -> None:
        """Ping each other agent from a1, first without a tunnel, then in the other IP version."""
        source, *new_peers = self._agents
        for turn, target in enumerate(new_peers):
            first_eid = target.eids[turn % 2]
            other_eid = target.eids[1 - turn % 2]
            await self._ping(source, target, first_eid, "no tunnel yet", first=True)
            await self._ping(source, target, other_eid, "other family, same tunnel", first=False)
        await asyncio.to_thread(self._lab.settle)

    async def _ping(
        self, source: AgentEntry, target: AgentEntry, eid: IPAddress, remark: str, *, first: bool
    ) -> None:
        """Send one ping. Its loss fails the step, because agents must queue first packets."""
        sent = now()
        reply_ms = await asyncio.to_thread(self._lab.ping, source, target, eid, STUCK_S)
        if first:
            self.timeline.contacts.append(FirstContact(sent, reply_ms))
        result = "no reply" if reply_ms is None else f"{reply_ms:.1f} ms"
        self.check(
            f"{source.name} -> {target.name} {eid}: {result} ({remark})", held=reply_ms is not None
        )

    async def _resolve_everywhere(self) -> None:
        """Compare each server's authoritative answer with the key that a2's interface has."""
        lab = self._lab
        agent = self._agents[1]
        eid = str(agent.eids[0])
        show_key = "wg", "show", agent.data_interface, "public-key"
        key = (await asyncio.to_thread(lab.run, agent.netns, *show_key)).strip()

        async def authoritative_answer(server: str) -> Any:
            mapping = await lab.get(server, "/v1/resolve", eid=eid)
            return mapping if mapping and mapping["authoritative"] else None

        for server in lab.server_names:
            mapping = await until(partial(authoritative_answer, server), f"{server} answers")
            endpoints = ", ".join(
                f"{endpoint['address']}:{endpoint['port']}" for endpoint in mapping["endpoints"]
            )
            self.check(
                f"{server}: {eid} -> {mapping['key']} at {endpoints}",
                held=mapping["key"] == key,
            )

    async def _kill_leader(self) -> None:
        """Kill the leader; check for no loss, and that tunnels come up during the election."""
        lab = self._lab
        old_leader = await lab.wait_for_leader()
        a2, a3, a4 = self._agents[1:4]

        async def elected_leader() -> str | None:
            leader = await lab.wait_for_leader()
            return None if leader == old_leader else leader

        async def state_after_return() -> str | None:
            status = await lab.get(old_leader, "/v1/status") or {"servers": ()}
            states = {row["name"]: row["state"] for row in status["servers"]}
            return states[old_leader] if states.get(old_leader) in ("leader", "follower") else None

        await asyncio.sleep(QUIET_S)
        killed_at = self.timeline.mark(f"leader {old_leader} killed")
        async with servers.killed(lab, [old_leader]):
            pings = (
                self._ping(source, target, target.eids[turn % 2], "leader just killed", first=True)
                for turn, (source, target) in enumerate(((a2, a3), (a3, a4), (a4, a2)))
            )
            await asyncio.gather(*pings)
            leader = await until(elected_leader, "a new leader")
            election_s = self.timeline.mark(f"{leader} leads") - killed_at
            self.passed(f"{leader} leads {election_s:.2f} s after {old_leader} was killed")
        self.timeline.mark(f"{old_leader} started again")
        state = await until(state_after_return, f"{old_leader} is back")
        self.passed(f"{old_leader} is back as {state}")
        await self._check_flow()

    async def _kill_etcd_leader(self) -> None:
        """Kill etcd's leader; check that servers accept changes again, and no packet is lost."""
        lab = self._lab
        leader = await asyncio.to_thread(lab.etcd.leader)
        killed_at = self.timeline.mark(f"{leader.name} killed")
        async with etcd.killed(lab, [leader]):
            await lab.change("PATCH", "/v1/peers/a1", {"description": "the web server"})
            pause_s = self.timeline.mark("a peer is changed") - killed_at
            self.passed(f"a peer is changed {pause_s:.2f} s after {leader.name} was killed")
        await self._check_flow()

    async def _check_flow(self) -> None:
        record = self._flow.record
        sent = len(record.sent)
        await _next_echo(record, "the flow goes on")  # A tunnel keeps the order of its packets.
        await asyncio.sleep(QUIET_S)
        lost = sum(number < sent for number in record.lost)
        self.check(f"established flow a1-a2 over {sent} packets: {lost} lost", held=lost == 0)

    async def _move_both(self) -> None:
        """Change the underlay addresses of a1 and a2 at once, and wait until their flow resumes."""
        record = self._flow.record
        first = len(record.sent)
        self.timeline.mark("a1 and a2 move")
        await asyncio.gather(*(self._lab.movers[agent.name].move() for agent in self._agents[:2]))
        await _next_echo(record, "the flow resumes")
        end = len(record.sent)
        await asyncio.sleep(QUIET_S)
        lost = sum(first <= number < end for number in record.lost)
        arrivals = {number: at for number, at in record.returned.items() if number >= first}
        gap_s = FlowRecord(record.interval_s, record.sent[first:], returned=arrivals).longest_gap_s
        self.passed(
            f"both endpoints changed: the flow was silent for {gap_s * 1e3:.0f} ms"
            f" ({lost} packets lost)"
        )

    async def _add_device(self) -> None:
        """Connect a device with its generated wg-quick file, and unplug its active gateway."""
        lab = self._lab
        device = await asyncio.to_thread(lab.add_device)
        name = f"{self._agents[0].name}.{DOMAIN}"
        ping = partial(asyncio.to_thread, device.ping, name, 5.0)
        reply_ms = await until(ping, f"{name} answers")
        self.passed(
            f"`wgmap device add` printed a file, and `wg-quick up` behind a NAT took it:"
            f" {device.addresses[0]} -> {name}: {reply_ms:.1f} ms"
        )
        holder, standby = lab.group.members
        await asyncio.sleep(HINT_S)
        flow = Flow(device.netns, self._agents[0].netns, self._agents[0].eids[0])
        record = flow.record
        async with flow:
            await _next_echo(record, "the phone's flow begins")
            async with gateways.failover(gateways.unplugged, lab, (holder, standby)):
                await _next_echo(record, "the phone's flow resumes")
        self.passed(
            f"gateway {holder} is unplugged, and {standby} gets its address: the phone's flow was"
            f" silent for {record.longest_gap_s * 1e3:.0f} ms"
        )

    async def _unlock_device(self) -> None:
        """Give the phone an owner, and unlock it for a few seconds as the help desk."""
        lab = self._lab
        device = lab.devices[-1]
        host = self._agents[0]
        address = await unlocks.give_owner(lab, device)
        await asyncio.to_thread(lab.settle)
        async with Flow(device.netns, host.netns, host.eids[0], linger_s=0) as flow:
            record = flow.record
            await asyncio.sleep(QUIET_S)
            self.check(
                f"it has an owner now, and is locked: {len(record.echoed)} of its"
                f" {len(record.sent)} packets arrive",
                held=not record.echoed,
            )
            started = now()
            seconds = round(UNLOCK_S * time_scale())
            deadline = await unlocks.unlock(lab, device, address, seconds)
            await _next_echo(record, "the unlocked phone's flow begins")
            first_ms = (min(record.returned.values()) - started) * 1e3
            self.passed(f"it is unlocked for {seconds} s: a reply after {first_ms:.0f} ms")
            await asyncio.sleep(deadline - now() + QUIET_S)
        late = sum(record.sent[number] > deadline for number in record.echoed)
        self.check(f"the gateway's kernel ends that: {late} later packets arrive", held=not late)

    async def _cut(self) -> None:
        """Open two TCP connections under an access rule, and remove one port from the rule."""
        lab = self._lab
        web, db = self._agents[:2]
        for agent, tag in ((web, "web"), (db, "db")):
            await lab.change("PATCH", f"/v1/peers/{agent.name}", {"tags": [tag]})
        await self._allow(SSH, DATABASE)
        async with connected(web, db, SSH) as ssh, connected(web, db, DATABASE) as database:
            self.check(
                f"a rule lets web ({web.name}) reach db ({db.name}) at tcp/{SSH} and"
                f" tcp/{DATABASE}: both connections carry data",
                held=await ssh.delivers(STUCK_S) and await database.delivers(STUCK_S),
            )
            started = now()
            delivered = [started]
            probe = asyncio.create_task(_probe(ssh, delivered))
            try:
                await self._allow(DATABASE)
                enforced_at = now()
                # These round trips give the probe its chance, however slow the tunnel is.
                is_open = True
                for _ in range(10):
                    is_open = is_open and await database.delivers(STUCK_S)
                    await asyncio.sleep(PROBE_INTERVAL_S)
            finally:
                probe.cancel()
                await asyncio.wait([probe])
        self.check(
            f"tcp/{SSH} is taken out of the rule: its last byte passed after"
            f" {(delivered[-1] - started) * 1e3:.0f} ms",
            held=delivered[-1] < enforced_at,
        )
        self.check(f"the connection to tcp/{DATABASE} still carries data", held=is_open)

    async def _allow(self, *ports: int) -> None:
        """Let web reach db only at these TCP ports, and wait until all agents enforce that."""
        policy = rule("database", ["web"], ["db"], [f"tcp/{port}" for port in ports])
        await apply_everywhere(self._lab, policy)
        await asyncio.to_thread(self._lab.settle)

    async def _steal_server(self) -> None:
        """Act as a compromised map server that maps a2's addresses to an attacker's host.

        Checks that this deceives a host that trusts the servers, but none that checks certificates.
        """
        lab = self._lab
        web, db = self._agents[:2]
        impostor, unsigned = lab.file.hosts
        address = db.eids[0]
        await lab.change("DELETE", "/v1/policy")  # The policy is not signed.
        await asyncio.to_thread(thief.add_unsigned, lab, unsigned)
        await asyncio.to_thread(thief.impersonate, lab, db, impostor)
        self._report(f"  The attacker deletes the policy, and maps {address} to its own host.")
        async with Flow(unsigned.netns, impostor.netns, address) as flow:
            await until_true(lambda: len(flow.record.echoed) >= thief.PACKETS, "stolen packets")
        self.check(
            f"{unsigned.name} joined without a signature and trusts the servers: the attacker reads"
            f" {len(flow.record.echoed)} of its {len(flow.record.sent)} packets for {db.name}",
            held=bool(flow.record.echoed),
        )
        record = await thief.send_until_rejected(lab, web, Flow(web.netns, impostor.netns, address))
        self.check(
            f"{web.name} joined with a signed invitation and rejects the record: the attacker reads"
            f" {len(record.echoed)} of its {len(record.sent)} packets",
            held=not record.echoed,
        )


def _until_reply_ms(attempt: Callable[[], float | None]) -> float:
    """Retry a DNS query and a ping until a reply comes, and return the total time in ms."""
    starts = []

    def timed_attempt() -> float | None:
        starts.append(now())
        return attempt()

    last_ms = Deadline(STUCK_S).wait(timed_attempt, lambda: "a name leads to a reply")
    return (starts[-1] - starts[0]) * 1e3 + last_ms


async def _next_echo(record: FlowRecord, event: str) -> None:
    """Wait for the echo of a packet that a flow sends from now on. Raises LabError."""
    first = len(record.sent)
    await until_true(lambda: max(record.returned, default=-1) >= first, event)


async def _probe(connection: Connection, delivered: list[float]) -> None:
    """Send single bytes over a TCP connection until one is lost, and record their send times."""
    sent_at = now()
    while await connection.delivers(STUCK_S):
        delivered.append(sent_at)
        await asyncio.sleep(PROBE_INTERVAL_S)
        sent_at = now()
