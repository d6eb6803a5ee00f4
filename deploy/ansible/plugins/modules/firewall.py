"""An Ansible module that opens wgmap's ports in ufw or firewalld.

A ledger (a state file on the machine) holds the rules that each owner wants. Each firewall is
compared with their union, and only rules that this module has added are ever removed. Start reading
at ``main``.
"""

from __future__ import annotations

import json
import re
import shutil
import socket
from dataclasses import dataclass, field
from ipaddress import ip_network
from itertools import groupby, product
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: firewall
short_description: Open an active ufw or firewalld
author: The wgmap developers
description:
  - Adds an owner's rules, now and for the next boot, and removes those that it no longer lists.
    Does nothing on a machine without an active ufw or firewalld.
  - A rule of the operator is never changed or removed. If it contradicts a listed rule, it wins.
options:
  owner:
    description: The name of the set of rules. A rule stays as long as any owner lists it.
    type: str
    required: true
  rules:
    description: All rules of the owner. Each has either a protocol or an interface.
    type: list
    elements: dict
    required: true
    suboptions:
      protocol:
        description: Admit this protocol.
        type: str
        choices: [tcp, udp, vrrp]
      port:
        description: The destination port, which TCP and UDP require.
        type: int
      sources:
        description:
          - Addresses, networks, or names, which the machine resolves.
          - Without this option all sources are admitted, and with an empty list none.
        type: list
        elements: str
      interface:
        description: Admit all input on this interface. A final C(+) matches any suffix.
        type: str
      forward:
        description: Admit forwarding from and to the interface, in place of input.
        type: bool
        default: false
attributes:
  check_mode:
    description: Reports whether anything would change.
    support: full
notes:
  - The owners' rules are recorded in C(/var/lib/wgmap-rollout/firewall.json).
  - In ufw, the module's rules have the comment C(wgmap.rollout).
  - In firewalld, ports are opened in the default zone and in the active zones, except those that
    only block sources. An interface with input alone joins the zone C(trusted).
  - Forwarding in firewalld needs zones and policies named C(wgmap-*), which only a reload creates.
    The module refuses that one reload while it would discard rules that are not permanent.
"""

EXAMPLES = """
- name: Open the firewall
  wgmap.rollout.firewall:
    owner: wgmap-server
    rules:
      - {port: 51822, protocol: udp}
      - {port: 8443, protocol: tcp, sources: [192.0.2.7, 10.0.0.0/8, gw1.example.net]}
      - {protocol: vrrp, sources: [192.0.2.8]}
      - {interface: wgm-ctl}
      - {interface: wgmap-t+, forward: true}

- name: Close it again
  wgmap.rollout.firewall:
    owner: wgmap-server
    rules: []
"""

RETURN = """
firewalls:
  description: The active firewalls.
  returned: success
  type: list
  elements: str
  sample: [ufw]
commands:
  description: The commands that have changed them or, in check mode, would.
  returned: success
  type: list
  elements: str
"""

ARGUMENTS = {
    "owner": {"type": "str", "required": True},
    "rules": {
        "type": "list",
        "elements": "dict",
        "required": True,
        "options": {
            "protocol": {"type": "str", "choices": ["tcp", "udp", "vrrp"]},
            "port": {"type": "int"},
            "sources": {"type": "list", "elements": "str"},
            "interface": {"type": "str"},
            "forward": {"type": "bool", "default": False},
        },
    },
}
LEDGER = Path("/var/lib/wgmap-rollout/firewall.json")
ANYWHERE = {4: "0.0.0.0/0", 6: "::/0"}


class RefusedError(Exception):
    """The rules cannot be applied. The message says why, and what to do."""


class Rule(NamedTuple):
    """An allow rule for a protocol from one network, or for an interface; "any" is a wildcard."""

    protocol: str = "any"
    port: str = "any"
    source: str = "any"
    interface: str = ""
    forward: bool = False


def networks(source: str) -> set[str]:
    """Return the networks of an address, a network or a DNS name, in ufw's notation."""
    try:
        found = {ip_network(source, strict=False)}
    except ValueError:
        try:
            found = {ip_network(answer[4][0]) for answer in socket.getaddrinfo(source, None)}
        except (OSError, UnicodeError) as error:
            raise RefusedError(
                f"The firewall cannot admit {source!r}: it is no address or network, and this"
                f" machine cannot resolve it ({error}). Give its address instead."
            ) from error
    return {str(each.network_address if each.num_addresses == 1 else each) for each in found}


def expand(option: dict[str, Any]) -> set[Rule]:
    """Check an element of the option ``rules``, and return a rule for each of its sources."""
    protocol = option["protocol"]
    port = option["port"]
    sources = option["sources"]
    if option["interface"] is not None:
        is_name = re.fullmatch(r"\w[\w.-]{0,13}[\w.+-]?", option["interface"], re.ASCII)
        if is_name and protocol is port is sources is None:
            return {Rule(interface=option["interface"], forward=option["forward"])}
    elif protocol and not option["forward"]:
        has_valid_port = port is None if protocol == "vrrp" else port in range(1, 65536)
        if has_valid_port:
            sources = ANYWHERE.values() if sources is None else sources
            return {
                Rule(protocol, str(port or "any"), network)
                for source in sources
                for network in networks(source)
            }
    raise RefusedError(
        f"The firewall rule {option} is invalid. Give tcp or udp with a port from 1 to 65535,"
        " vrrp without a port, or only the name of an interface."
    )


class Machine:
    """The managed host: runs commands and stores the rule ledger, except in check mode."""

    def __init__(self, module: AnsibleModule) -> None:
        self.module = module
        self.commands: list[str] = []
        self.is_changed = False
        ledger = json.loads(LEDGER.read_text()) if LEDGER.exists() else {}
        self.ledger: dict[str, Any] = {"owners": {}, "firewalld": []} | ledger

    def read(self, program: str, *arguments: str, inactive: tuple[int, ...] = ()) -> str:
        """Return a program's output, or "" if it is absent or exits with an ``inactive`` code."""
        path = self.module.get_bin_path(program)
        if path is None:
            return ""
        code, output, errors = self.module.run_command(
            [path, *arguments], environ_update={"LC_ALL": "C", "LANGUAGE": "C"}
        )
        if code in inactive:
            return ""
        if code:
            command = " ".join([program, *arguments])
            raise RefusedError(f"`{command}` failed: {(errors or output).strip()}")
        return str(output)

    def change(self, *command: str) -> None:
        """Run a command that changes a firewall."""
        self.commands.append(" ".join(command))
        self.is_changed = True
        if not self.module.check_mode:
            self.read(*command)

    def write(self, path: Path, text: str | None) -> None:
        """Replace a file atomically if it differs, or remove it if ``text`` is None."""
        if text == (path.read_text() if path.exists() else None):
            return
        self.is_changed = True
        if self.module.check_mode:
            return
        if text is None:
            path.unlink()
            return
        path.parent.mkdir(exist_ok=True)
        draft = path.with_suffix(".new")
        draft.write_text(text)
        self.module.atomic_move(str(draft), str(path))

    def record(self, **parts: Any) -> None:
        """Update the ledger of managed rules, and delete its file once it is empty."""
        self.ledger |= parts
        is_empty = not any(self.ledger.values())
        self.write(LEDGER, None if is_empty else json.dumps(self.ledger, sort_keys=True) + "\n")
        if is_empty and not self.module.check_mode and LEDGER.parent.exists():
            shutil.rmtree(LEDGER.parent)


class UfwMatch(NamedTuple):
    """The match criteria of a ufw rule. ufw keeps one rule for each match."""

    is_route: bool
    protocol: str
    port: str
    source: str
    direction: str  # "in", "in_INTERFACE" or "out_INTERFACE"

    def arguments(self, *verb: str) -> list[str]:
        """Return the arguments of ufw that apply ``verb`` to this match."""
        words = ["route"] if self.is_route else []
        words += [*verb, *self.direction.replace("_", " on ", 1).split()]
        words += ["from", self.source, "to", "any"]
        if self.port != "any":
            words += ["port", self.port]
        if self.protocol != "any":
            words += ["proto", self.protocol]
        return words


class Ufw:
    """The ufw backend, which marks this module's rules with a comment."""

    name = "ufw"
    COMMENT = "wgmap.rollout"
    # The output of ufw merges the two IP versions, so the rules are read from its files.
    FILES = Path("/etc/ufw/user.rules"), Path("/etc/ufw/user6.rules")
    RULE = re.compile(
        r"^### tuple ### (route:)?(\S+) (\S+) (\S+) (?:0\.0\.0\.0|::)/0 any (\S+) (\S+)"
        r"(?: comment=(\w+))?$",
        re.MULTILINE,
    )

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self.is_active = "Status: active" in machine.read("ufw", "status")

    def apply(self, rules: set[Rule]) -> None:
        """Add and delete firewall rules until those managed by this module equal ``rules``."""
        wanted = self._matches(rules)
        actions = {}
        ours = set()
        text = "".join(file.read_text() for file in self.FILES if file.exists())
        for route, action, protocol, port, source, direction, comment in self.RULE.findall(text):
            match = UfwMatch(bool(route), protocol, port, source, direction)
            actions[match] = action
            if action == "allow" and comment == self.COMMENT.encode().hex():
                ours.add(match)
        for match in sorted(wanted):
            # `ufw allow` would replace the operator's rule for the same match, even a `deny`.
            if match not in actions:
                self._machine.change("ufw", *match.arguments("allow"), "comment", self.COMMENT)
            elif actions[match].startswith(("deny", "reject")):
                rule = " ".join(match.arguments(actions[match]))
                self._machine.module.warn(f"The rule `ufw {rule}` blocks wgmap, and was kept.")
        for match in sorted(ours - wanted):
            self._machine.change("ufw", *match.arguments("delete", "allow"))

    def _matches(self, rules: set[Rule]) -> set[UfwMatch]:
        matches = set()
        for rule in rules:
            if not rule.interface:
                matches.add(UfwMatch(False, rule.protocol, rule.port, rule.source, "in"))
                continue
            for way, source in product(
                ("in", "out") if rule.forward else ("in",), ANYWHERE.values()
            ):
                matches.add(UfwMatch(rule.forward, "any", "any", source, f"{way}_{rule.interface}"))
        defaults = Path("/etc/default/ufw").read_text()
        has_ipv6 = re.search(r"^IPV6=[\"']?yes", defaults, re.MULTILINE | re.IGNORECASE)
        return {match for match in matches if has_ipv6 or ":" not in match.source}


class Entry(NamedTuple):
    """A rich rule or an interface in a zone of firewalld."""

    is_permanent: bool
    zone: str
    kind: str  # "rich-rule" or "interface", as in the options of firewall-cmd
    value: str


@dataclass
class Section:
    """A firewalld zone or policy, as firewall-cmd lists it."""

    settings: dict[str, str] = field(default_factory=dict)
    interfaces: list[str] = field(default_factory=list, compare=False)  # A reload keeps them.
    rich_rules: set[str] = field(default_factory=set)

    @property
    def filters_input(self) -> bool:
        """Whether the zone is in use, and neither accepts all traffic nor is a blocklist."""
        target = self.settings["target"]
        if self.interfaces:
            return target != "ACCEPT"
        return bool(self.settings["sources"]) and target == "default"


class Firewalld:
    """firewalld, whose rules have no comments, so the ledger lists those of this module.

    The runtime and the permanent configuration are changed separately, which needs no reload.
    """

    name = "firewalld"
    INACTIVE = 36, 252  # DBUS_ERROR and NOT_RUNNING
    # An interface has only one zone, so there is one for each combination of (input, forwarding).
    ZONES: ClassVar = {
        (True, False): "trusted",
        (False, True): "wgmap-forward",
        (True, True): "wgmap-router",
    }
    # Only a policy admits forwarding into a zone. The two zones share no policy, because
    # firewalld 1.3 stops applying a policy when any of its zones loses its last interface.
    _POLICY = '<policy target="ACCEPT"><ingress-zone name="{}"/><egress-zone name="{}"/></policy>'
    FORWARDING: ClassVar = {
        "policies/wgmap-fwd-from": _POLICY.format("wgmap-forward", "ANY"),
        "policies/wgmap-fwd-to": _POLICY.format("ANY", "wgmap-forward"),
        "policies/wgmap-router-to": _POLICY.format("ANY", "wgmap-router"),
        "zones/wgmap-forward": "<zone></zone>",
        "zones/wgmap-router": '<zone target="ACCEPT"></zone>',
    }

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        zone = machine.read("firewall-cmd", "--get-default-zone", inactive=self.INACTIVE)
        self._default_zone = zone.strip()
        self.is_active = bool(zone)

    def apply(self, rules: set[Rule]) -> None:
        """Add and delete firewall rules until those managed by this module equal ``rules``."""
        zones = {is_permanent: self._list("zones", is_permanent) for is_permanent in (False, True)}
        files = {Path(f"/etc/firewalld/{name}.xml"): xml for name, xml in self.FORWARDING.items()}
        forwards = any(rule.forward for rule in rules)
        if forwards and not ("wgmap-forward" in zones[False] and all(map(Path.exists, files))):
            self._check_reload(zones[False], zones[True])
            for file, xml in files.items():
                if not file.exists():
                    self._machine.write(file, xml + "\n")
            self._machine.change("firewall-cmd", "--reload")

        present = {
            Entry(is_permanent, name, kind, value)
            for is_permanent, sections in zones.items()
            for name, zone in sections.items()
            for kind, values in (("interface", zone.interfaces), ("rich-rule", zone.rich_rules))
            for value in values
        }
        ours = present & {Entry(*entry) for entry in self._machine.ledger["firewalld"]}
        wanted = self._rich_rules(rules, zones[False]) | self._interfaces(rules, present - ours)
        missing = wanted - present
        stale = ours - wanted
        # The ledger is written first, so that an interrupted run leaves no rule without an owner.
        self._machine.record(firewalld=sorted(ours | missing))
        # An interface must leave its zone before it joins another.
        self._change("remove", {entry for entry in stale if entry.kind == "interface"})
        self._change("add", missing)
        self._change("remove", {entry for entry in stale if entry.kind != "interface"})
        self._machine.record(firewalld=sorted((ours | missing) - stale))

        in_use = {entry.zone for entry in (present - stale) if entry.is_permanent}
        if not forwards and not in_use & {"wgmap-forward", "wgmap-router"}:
            for file in files:  # Without interfaces they do nothing until the next reload.
                self._machine.write(file, None)
                self._machine.write(file.with_suffix(".xml.old"), None)

    def _list(self, what: str, is_permanent: bool) -> dict[str, Section]:
        layer = ["--permanent"] if is_permanent else []
        sections: dict[str, Section] = {}
        section = Section()
        for line in self._machine.read("firewall-cmd", *layer, f"--list-all-{what}").splitlines():
            key, _, value = line.strip().partition(":")
            if not key:
                continue
            if not line[0].isspace():
                section = sections[line.split()[0]] = Section()
            elif line.startswith("\t"):  # Forwarded ports are listed like rich rules.
                section.rich_rules.add(line.strip())
            elif key == "interfaces":
                section.interfaces = value.split()
            else:
                section.settings[key] = " ".join(sorted(value.split()))
        return sections

    def _check_reload(self, runtime: dict[str, Section], permanent: dict[str, Section]) -> None:
        """Refuse a firewalld reload that would change the operator's runtime rules."""
        pairs = (runtime, permanent), (self._list("policies", False), self._list("policies", True))
        differing = {
            name
            for now, later in pairs
            for name in now.keys() | later.keys()
            if now.get(name) != later.get(name) and not name.startswith("wgmap-")
        }
        if differing:
            raise RefusedError(
                "Forwarding needs one reload of firewalld, which would change the rules of"
                f" {', '.join(sorted(differing))}: the runtime and the permanent ones differ."
                " Run `firewall-cmd --runtime-to-permanent` or `firewall-cmd --reload` first."
            )

    def _rich_rules(self, rules: set[Rule], zones: dict[str, Section]) -> set[Entry]:
        names = {name for name, zone in zones.items() if zone.filters_input}
        names = (names - set(self.ZONES.values())) | {self._default_zone}
        texts = set()
        for rule in rules:
            if rule.interface:
                continue
            text = f'rule family="ipv{ip_network(rule.source).version}"'
            if rule.source not in ANYWHERE.values():
                text += f' source address="{rule.source}"'
            if rule.protocol == "vrrp":
                texts.add(f'{text} protocol value="112" accept')
            else:
                texts.add(f'{text} port port="{rule.port}" protocol="{rule.protocol}" accept')
        return {Entry(*each) for each in product((False, True), names, ["rich-rule"], texts)}

    def _interfaces(self, rules: set[Rule], operators: set[Entry]) -> set[Entry]:
        """Return the zone assignments of wgmap's interfaces, except those set by the operator."""
        entries = set()
        for name in {rule.interface for rule in rules if rule.interface}:
            has_input = Rule(interface=name) in rules
            zone = self.ZONES[has_input, Rule(interface=name, forward=True) in rules]
            chosen = {each.zone for each in operators if each[2:] == ("interface", name)} - {zone}
            if chosen:
                self._machine.module.warn(
                    f"{name} stays in firewalld's zone {min(chosen)}, which may block wgmap."
                    f" Remove it from that zone, and the next run adds it to {zone}."
                )
            else:
                entries |= {Entry(layer, zone, "interface", name) for layer in (False, True)}
        return entries

    def _change(self, verb: str, entries: set[Entry]) -> None:
        # One call of firewall-cmd takes many values, but only of one kind and for one zone.
        for (is_permanent, zone, kind), group in groupby(sorted(entries), lambda each: each[:3]):
            layer = ["--permanent"] if is_permanent else []
            options = [f"--{verb}-{kind}={entry.value}" for entry in group]
            self._machine.change("firewall-cmd", *layer, f"--zone={zone}", *options)


def main() -> None:
    """Record one owner's rules, and reconcile each active firewall with those of all owners."""
    module = AnsibleModule(ARGUMENTS, supports_check_mode=True)
    machine = Machine(module)
    try:
        firewalls = [each for each in (Ufw(machine), Firewalld(machine)) if each.is_active]
        if firewalls:
            own = {rule for option in module.params["rules"] for rule in expand(option)}
            owners = machine.ledger["owners"] | {module.params["owner"]: sorted(own)}
            for firewall in firewalls:
                firewall.apply({Rule(*rule) for rules in owners.values() for rule in rules})
            machine.record(owners={owner: rules for owner, rules in owners.items() if rules})
    except RefusedError as error:
        module.fail_json(msg=str(error), changed=machine.is_changed, commands=machine.commands)
    names = [firewall.name for firewall in firewalls]
    module.exit_json(changed=machine.is_changed, firewalls=names, commands=machine.commands)


if __name__ == "__main__":
    main()
