"""A simulated site: a pair of gateways, a host, and two stock devices behind NATs."""

from support.builders.policies import policy_commands, rule
from support.sim.agents.device import GATEWAY_ENDPOINT, POOL
from support.sim.agents.lab import Lab, Node
from support.sim.agents.member import Member
from support.sim.agents.network import ALWAYS, Fault
from wgmap_cluster.state.commands import Command, Done

CHANGE_S = 1.0  # A command or a failover has taken effect after this time.
HINT_S = 2.5  # from a handshake until the standby's WireGuard has the device's endpoint
WEB = rule("web", "phone", "server", "tcp/80")
OTHER_RULES = (
    rule("mail", "phone", "server", "tcp/25")
    + rule("admin", "server", "phone", "tcp/22")
    + rule("print", "phone", "printer", "tcp/631")
)


class Site(Lab):
    """Two members, a server, and two connected devices. The first member holds the group."""

    def __init__(self, delay: float = 0.02, policy: str = "", servers: int = 3) -> None:
        super().__init__(delay=delay, agents=0, servers=servers)
        self.add_gateway_group()
        self.first = self.add_member(1)
        self.second = self.add_member(2)
        self.server = self.add_host(3)
        self.phone = self.add_device(4, POOL[4], nat="symmetric")
        self.printer = self.add_device(5, POOL[5])
        self.set_peer(self.server, tags=("server",))
        self.set_peer(self.phone, tags=("phone",))
        self.set_peer(self.printer, tags=("printer",))
        if policy:
            self.change(*policy_commands(policy))
        self.first.set_group_address(has_address=True)
        self.start()
        self.phone.up()
        self.printer.up()
        self.run(HINT_S)

    def change(self, *commands: Command) -> None:
        """Apply an operator's commands, and give them the time to take effect."""
        for command in commands:
            assert isinstance(self.apply(command), Done)
        self.run(CHANGE_S)

    def move_address(self, holder: Member) -> None:
        """Move the floating address to one member, and wait for the failover."""
        for member in (self.first, self.second):
            member.set_group_address(has_address=member is holder)
        self.run(CHANGE_S)

    def reaches(self, client: Node, server: Node) -> bool:
        """Return whether a single ping arrives. If it does, its answer must arrive too."""
        ping = client.app.ping(server.eid)
        self.run(0.5)
        has_arrived = ping in server.app.received
        assert has_arrived == (ping in client.app.answered), self.trace()
        return has_arrived

    def answers_replay(self) -> bool:
        """Return whether the phone's last initiation gets a response if the server repeats it."""
        recorded = self.phone.initiations[-1]
        captured = self.network.capture()
        self.server.send_udp("device.init", 9, GATEWAY_ENDPOINT, recorded, len(recorded))
        self.run(0.5)
        return any(each.datagram.kind == "device.response" for each in captured)

    def drop_initiations_of_phone(self) -> None:
        """Drop the phone's handshake initiations, so only a member can start a new session."""
        self.network.faults.append(Fault("device.init", source=self.phone.name, count=ALWAYS))
