"""``Keeper``, which repairs nftables tables, with a real kernel's change events."""

from contextlib import closing

import pytest

from support.netns import netbed
from wgmap.net.nftables.keeper import Keeper

pytestmark = pytest.mark.netns
LARGE_TABLE = "table inet other { chain c {\n" + "tcp dport 1 accept\n" * 5000 + "}\n}"


def test_a_flush_is_noticed_after_events_were_lost() -> None:
    with netbed("kp") as bed:
        host = bed.namespace("h")
        host.run("nft", "table inet ours")
        with host.entered(), closing(Keeper()) as keeper:
            keeper.watch("ours")
            host.run("nft", "table inet other")
            assert not keeper.is_repair_due()
            host.run("nft", "-f", "-", text=LARGE_TABLE)
            assert keeper.is_repair_due(), "the socket has overflowed"
            host.run("nft", "delete table inet ours")
            assert keeper.is_repair_due()
