"""The guides for public addresses and for the hand-off work as they are printed, with BIRD."""

import shutil
from pathlib import Path

import pytest

from support.documents.provider import GATEWAYS, HOSTS
from support.documents.reader import COMMAND_S, follow, machines

pytestmark = [
    pytest.mark.netns,
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("bird"), reason="no BIRD; run scripts/setup.sh bird"),
]


def test_the_internet_reaches_a_customers_public_addresses(tmp_path: Path) -> None:
    with machines(tmp_path, "p", HOSTS | {"cpe": 20}) as shells:
        follow(("customers/public-addresses",), shells)


def test_a_phone_reaches_a_hosted_server_and_the_internet_by_the_hand_off(tmp_path: Path) -> None:
    with machines(tmp_path, "h", HOSTS | {"phone": 20}) as shells:
        try:
            follow(("customers/handoff",), shells)
        finally:  # The workers would outlive their shells.
            for name in GATEWAYS:
                stop = "systemctl stop wgmap-tenants; wgmap-agent disable-shared-gateway"
                shells[name].run(stop, COMMAND_S)
