"""Compares our names for netfilter's numbers with two independent sources."""

import inspect
import subprocess
from collections.abc import Iterator
from enum import IntEnum

from pyroute2.netlink.nfnetlink import nfctsocket, nftsocket

from wgmap.net import netfilter

HEADERS = (
    "netlink.h",
    "netfilter.h",
    "netfilter/nf_tables.h",
    "netfilter/nfnetlink.h",
    "netfilter/nfnetlink_conntrack.h",
    "netfilter/nfnetlink_log.h",
)


def our_numbers() -> dict[str, int]:
    """Return each member's number by its full name, such as NFTA_DYNSET_OP."""
    numbers: dict[str, int] = {}
    for _, enum in inspect.getmembers(netfilter, inspect.isclass):
        if issubclass(enum, IntEnum) and enum is not IntEnum:
            prefix, _, _ = (enum.__doc__ or "").partition("*")
            numbers |= {prefix + name: int(member) for name, member in enum.__members__.items()}
    return numbers


def attributes_in(container: object) -> Iterator[tuple[str, int]]:
    """Yield name and type of the attributes in the ``nla_map`` of all nested classes."""
    for name, inner in vars(container).items():
        if inspect.isclass(inner) and not name.startswith("_"):
            for position, (attribute, *_) in enumerate(getattr(inner, "nla_map", ())):
                yield attribute, position
            yield from attributes_in(inner)


def test_each_attribute_has_the_type_that_pyroute2_gives_it() -> None:
    theirs = dict(attributes_in(nftsocket)) | dict(attributes_in(nfctsocket))
    unknown_to_pyroute2 = ("NFTA_OBJ_", "NFTA_TABLE_OWNER", "NFTA_FIB_F_")
    ours = {
        name: number
        for name, number in our_numbers().items()
        if name.startswith(("NFTA_", "CTA_")) and not name.startswith(unknown_to_pyroute2)
    }
    assert "NFTA_DYNSET_OP" in ours
    assert ours == {name: theirs.get(name) for name in ours}


def compile_assertions(numbers: dict[str, int]) -> str:
    """Return the C compiler's complaints about the claim that the headers have these numbers."""
    lines = [f"#include <linux/{header}>" for header in HEADERS]
    lines += [f'_Static_assert({name} == {number}, "{name}");' for name, number in numbers.items()]
    command = "gcc", "-fsyntax-only", "-xc", "-"
    source = "\n".join(lines)
    return subprocess.run(command, input=source, capture_output=True, text=True, check=False).stderr


def test_each_number_is_that_of_the_kernels_headers() -> None:
    assert compile_assertions(our_numbers()) == ""


def test_the_comparison_with_the_headers_detects_a_wrong_number() -> None:
    assert "NFTA_DYNSET_OP" in compile_assertions({"NFTA_DYNSET_OP": netfilter.Dynset.OP + 1})
