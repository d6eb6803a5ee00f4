"""The tc filter of a ``Redirect``, as a message of pyroute2.

The filter is cls_bpf with a classic program (tc-bpf(8)), which needs no compiler and no CAP_BPF.
The classifier u32 could match a mark too, but on kernels without CLS_U32_MARK it silently matches
every packet.
"""

import socket
from typing import Any

from pyroute2.netlink import nla
from pyroute2.netlink.rtnl.tcmsg import tcmsg
from pyroute2.netlink.rtnl.tcmsg.common_act import get_tca_action, tca_act_prio

from wgmap.net.routes import Redirect
from wgmap.net.socket_filter import (
    IF_EQUAL,
    INSTRUCTION_BYTES,
    LOAD_WORD,
    PACKET_MARK,
    RETURN,
    Instruction,
    Label,
    Program,
    encode_program,
)

PRIORITY = 4342  # identifies our filter among those of an interface
_INGRESS = 0xFFFFFFF2  # the two hooks of the qdisc clsact (linux/pkt_sched.h)
_EGRESS = 0xFFFFFFF3
_ETH_P_ALL = 3
_MATCH = 0xFFFFFFFF
_NO_MATCH = 0
_DIRECT_ACTION = 1  # With this flag the program returns a verdict, such as the next two.
_DISCARD = 4  # TC_ACT_STOLEN
_NEXT_FILTER = 0xFFFFFFFF  # TC_ACT_UNSPEC


class FilterMessage(tcmsg):  # type: ignore[misc]
    """A message about a filter. pyroute2's own has the wrong types for a classic BPF program."""

    nla_map = (
        ("TCA_UNSPEC", "none"),
        ("TCA_KIND", "asciiz"),
        ("TCA_OPTIONS", "Options"),
    )

    class Options(nla):  # type: ignore[misc]
        """The options of cls_bpf (linux/pkt_cls.h)."""

        nla_map = (
            ("TCA_BPF_UNSPEC", "none"),
            ("TCA_BPF_ACT", "Actions"),
            ("TCA_BPF_POLICE", "hex"),
            ("TCA_BPF_CLASSID", "uint32"),
            ("TCA_BPF_OPS_LEN", "uint16"),
            ("TCA_BPF_OPS", "cdata"),
            ("TCA_BPF_FD", "uint32"),
            ("TCA_BPF_NAME", "asciiz"),
            ("TCA_BPF_FLAGS", "uint32"),
        )
        Actions = tca_act_prio


def selector(redirect: Redirect, index: int) -> Any:
    """Return a netlink message that identifies our tc redirect filter on an interface."""
    message = FilterMessage()
    message["index"] = index
    message["parent"] = _INGRESS if redirect.is_ingress else _EGRESS
    # The priority is the upper half of this field, and the protocol the lower half.
    message["info"] = PRIORITY << 16 | socket.htons(_ETH_P_ALL)
    return message


def definition(redirect: Redirect, index: int, target_index: int | None) -> Any:
    """Return the netlink message that creates or replaces the tc filter for a redirect."""
    program = encode_program(_program(redirect))
    options = [
        ["TCA_BPF_OPS_LEN", len(program) // INSTRUCTION_BYTES],
        ["TCA_BPF_OPS", program],
        _action(redirect, target_index),
    ]
    message = selector(redirect, index)
    message["handle"] = 1
    message["attrs"] = [["TCA_KIND", "bpf"], ["TCA_OPTIONS", {"attrs": options}]]
    return message


def matches(message: Any, redirect: Redirect, target_index: int | None) -> bool:
    """Return whether a tc filter from a netlink dump implements this redirect."""
    if message.get_attr("TCA_KIND") != "bpf":
        return False
    program = message.get_nested("TCA_OPTIONS", "TCA_BPF_OPS")
    action = message.get_nested(
        "TCA_OPTIONS", "TCA_BPF_ACT", "TCA_ACT_PRIO_1", "TCA_ACT_OPTIONS", "TCA_MIRRED_PARMS"
    )
    is_our_program = program == encode_program(_program(redirect))
    actual_target = None if action is None else action["ifindex"]
    return is_our_program and actual_target == target_index


def _action(redirect: Redirect, target_index: int | None) -> list[Any]:
    if target_index is None:
        return ["TCA_BPF_FLAGS", _DIRECT_ACTION]
    direction = "ingress" if redirect.is_ingress else "egress"
    action = {"kind": "mirred", "direction": direction, "action": "redirect"}
    return ["TCA_BPF_ACT", get_tca_action({"action": {**action, "ifindex": target_index}})]


def _program(redirect: Redirect) -> Program:
    match, no_match = (_MATCH, _NO_MATCH) if redirect.target else (_DISCARD, _NEXT_FILTER)
    if redirect.mark is None:
        return [Instruction(RETURN, match)]
    return [
        Instruction(LOAD_WORD, PACKET_MARK),
        Instruction(IF_EQUAL, redirect.mark, if_false="other mark"),
        Instruction(RETURN, match),
        Label("other mark"),
        Instruction(RETURN, no_match),
    ]
