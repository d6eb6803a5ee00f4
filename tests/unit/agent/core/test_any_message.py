"""Any messages of map servers, in any order, raise no exception and exceed no limit."""

import random

import pytest

from support.core_control import (
    CONTACT,
    DOUBT,
    HIGH_KEY,
    IDENTITY,
    LOW_KEY,
    OWN_KEY,
    SERVERS,
    UNDERLAY,
    Control,
    handshakes,
    info,
    locator,
    net,
)
from wgmap.addresses import IPNetwork, host_prefix
from wgmap.identifiers import PeerId, TenantId
from wgmap.lisp.messages import (
    Action,
    Eid,
    Locator,
    LocatorForm,
    MapNotify,
    MapReply,
    MapRequest,
    Record,
    XtrId,
)
from wgmap.lisp.sync_token import CLONED, OF_REGISTRATION, TRACED, SyncToken
from wgmap_agent.core.settings import Settings

PREFIXES = tuple(
    map(net, ("10.66.2.1/32", "10.66.2.0/24", "10.66.1.0/24", "10.77.0.0/16", "fd66::2/128"))
)
SETTINGS = Settings(max_lookups=4, max_known_peers=2, unconfirmed_s=60.0)


class Walk:
    """A random sequence of events for the components that talk to map servers."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.control = Control(SETTINGS, seed=seed)
        self.now = 0.0
        self.nonces = [1, CONTACT, DOUBT]
        self.control.register(0.0, UNDERLAY)

    def locators(self) -> tuple[Locator, ...]:
        rng = self.rng
        keys = (LOW_KEY, HIGH_KEY, OWN_KEY, info(5).control_key)
        addresses = ("192.0.2.12", "10.66.2.9", "224.0.0.1", "2001:db8::1", "0.0.0.0")
        return tuple(
            locator(
                rng.choice(keys),
                rng.choice(addresses),
                priority=rng.choice((1, 2, 255)),
                weight=rng.choice((0, 100)),
                key_revoked=rng.random() < 0.1,
            )
            if rng.random() < 0.9
            else Locator(UNDERLAY[0], key=None, form=LocatorForm.PLAIN)
            for _ in range(rng.choice((0, 1, 1, 1, 2, 3)))
        )

    def record(self) -> Record:
        rng = self.rng
        addresses = (IDENTITY.control_address, *(one.control_address for one in SERVERS))
        lists: tuple[IPNetwork, ...] = (IDENTITY.control_prefix, *map(host_prefix, addresses))
        return Record(
            Eid(
                rng.choice(PREFIXES if rng.random() < 0.8 else lists),
                TenantId(rng.choice((7, 7, 7, 0))),
            ),
            self.locators(),
            rng.choice((0, 1, 60, 1440)),
            rng.choice(tuple(Action)),
            authoritative=rng.random() < 0.7,
            version=rng.choice((0, 1, 4095)),
            peer_id=PeerId(rng.randrange(4)),
        )

    def message(self) -> MapReply | MapNotify:
        rng, nonce = self.rng, self.rng.choice(self.nonces)
        records = tuple(self.record() for _ in range(rng.choice((0, 1, 1, 2, 4))))
        if rng.random() < 0.6:
            return MapReply(nonce, records)
        since = rng.choice((0, 1, 5, OF_REGISTRATION, CLONED, TRACED))
        mark = SyncToken(bytes((rng.randrange(2),)) * 16, rng.choice((0, 1, 5, 2**32 - 1)), since)
        xtr: XtrId | None = rng.choice((None, mark.xtr()))
        return MapNotify(rng.choice((nonce, 2**64 - 1)), records, xtr=xtr)

    def step(self) -> None:
        rng, control = self.rng, self.control
        self.now += rng.choice((0.0, 0.0, 0.001, 0.1, 3.0, 200.0))
        name = rng.choice(("ms1", "ms2", "ms3"))
        match rng.randrange(7):
            case 0:
                why = rng.choice((0, CONTACT, DOUBT))
                nonce = why + rng.getrandbits(60)
                control.lookups.start(
                    self.now, rng.choice(PREFIXES), nonce, ask_many=rng.random() < 0.2
                )
            case 1:
                control.traces.start(self.now, UNDERLAY[0], CONTACT + rng.getrandbits(60))
            case 2:
                servers = rng.sample(SERVERS, rng.randrange(4))
                control.servers.on_interface_dump(self.now, handshakes(self.now, *servers))
            case 3:
                control.register(self.now, rng.choice(((), UNDERLAY)))
            case _:
                if name in control.order(self.now):
                    self.take(name)
        for _, message in control.sent():
            if isinstance(message, MapRequest):
                self.nonces = [*self.nonces[-9:], message.nonce]

    def take(self, name: str) -> None:
        """Receive a message, and use the peers that it names as the agent would."""
        message, control = self.message(), self.control
        answer = control.receive(self.now, name, message)
        reading = answer.update if answer else control.records.read(self.now, message.records)
        control.known_peers.remove_ended(reading)
        for mapping in reading.mappings:
            server = next(one for one in control.servers.order(self.now) if one.info.name == name)
            control.subscriptions.subscribe(self.now, server, mapping)
            control.known_peers.add(mapping)
        while control.expired:
            _, key = control.expired.pop()
            control.subscriptions.unsubscribe(key)

    def check(self) -> None:
        control = self.control
        for _ in range(1000):
            if control.deadline() > self.now:
                break
            control.on_timer(self.now)
        assert control.deadline() > self.now, "the timer leaves something due"
        assert len(control.lookups) <= SETTINGS.max_lookups + 4, (
            "refreshes come in addition to the others"
        )
        assert len(control.saved.peers) <= SETTINGS.max_known_peers


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_random_server_messages_raise_no_exception_and_exceed_no_limit(seed: int) -> None:
    walk = Walk(seed)
    for _ in range(300):
        walk.step()
        walk.check()
