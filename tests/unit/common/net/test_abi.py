"""The expected values are those of Debian's packages linux-libc-dev-*-cross."""

import pytest

from wgmap.net.abi import constants_of


@pytest.mark.parametrize(
    ("machine", "expected"),
    [
        ("aarch64", (0x400454CA, 0x400454CB, 0x400454D0, 32)),
        ("ppc64le", (0x800454CA, 0x800454CB, 0x800454D0, 32)),
        ("mips64", (0x800454CA, 0x800454CB, 0x800454D0, 31)),
    ],
)
def test_each_architectures_constants_match_the_linux_headers(
    machine: str, expected: tuple[int, ...]
) -> None:
    assert constants_of(machine) == expected
