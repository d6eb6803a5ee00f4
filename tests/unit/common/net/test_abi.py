"""The expected values are those of Debian's packages linux-libc-dev-*-cross."""

import pytest

from wgmap.net.abi import constants_of


@pytest.mark.parametrize(
    ("machine", "expected"),
    [
        ("aarch64", (0x400454CA, 0x400454CB, 32)),
        ("ppc64le", (0x800454CA, 0x800454CB, 32)),
        ("mips64", (0x800454CA, 0x800454CB, 31)),
    ],
)
def test_each_architectures_constants_match_the_linux_headers(
    machine: str, expected: tuple[int, int, int]
) -> None:
    assert constants_of(machine) == expected
