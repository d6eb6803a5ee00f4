"""The checker of preshared keys finds ends that differ, and its records hold no key."""

import base64
from types import SimpleNamespace
from typing import Any

import pytest

from support.builders.chaos_run import broken, history
from wgmap.wg.keys import PresharedKey, PublicKey
from wgmap_chaos.checkers.preshared_keys import check
from wgmap_chaos.checkers.result import Verdict
from wgmap_chaos.history.records import TunnelKeys
from wgmap_chaos.workloads import preshared_keys
from wgmap_chaos.workloads.preshared_keys import TunnelEnds

A1, A2, A3 = (PublicKey(bytes([number]) * 32) for number in (1, 2, 3))
KEY, OTHER_KEY = PresharedKey(b"k" * 32), PresharedKey(b"o" * 32)


def compare(monkeypatch: pytest.MonkeyPatch, **ends: TunnelEnds) -> list[TunnelKeys]:
    monkeypatch.setattr(preshared_keys, "read", lambda agent: ends[agent.name])
    agents: list[Any] = [SimpleNamespace(name=name) for name in ends]
    return list(preshared_keys.compare(agents))


@pytest.mark.parametrize(
    ("first", "second", "verdict"),
    [
        (KEY, KEY, Verdict.HELD),
        (KEY, OTHER_KEY, Verdict.BROKEN),
        (KEY, None, Verdict.BROKEN),
        (None, KEY, Verdict.BROKEN),
        (None, None, Verdict.NOT_JUDGED),
    ],
)
def test_a_tunnel_whose_ends_have_different_keys_breaks_the_run(
    monkeypatch: pytest.MonkeyPatch,
    first: PresharedKey | None,
    second: PresharedKey | None,
    verdict: Verdict,
) -> None:
    [record] = compare(monkeypatch, a1=TunnelEnds(A1, {A2: first}), a2=TunnelEnds(A2, {A1: second}))
    assert check(history(record)).word == verdict
    assert ("preshared keys" in broken(record)) == (verdict is Verdict.BROKEN)


def test_only_tunnels_that_are_up_at_both_ends_are_recorded_and_without_their_keys(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    [record] = compare(
        monkeypatch,
        a1=TunnelEnds(A1, {A2: KEY, A3: OTHER_KEY}),
        a2=TunnelEnds(A2, {A1: KEY}),
        a3=TunnelEnds(A3, {}),
    )
    assert list(record.hashes) == ["a1", "a2"]
    for form in (KEY.secret, KEY.secret.hex().encode(), base64.b64encode(KEY.secret)):
        assert form[:8].decode() not in record.model_dump_json()
