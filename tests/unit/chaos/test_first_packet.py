"""How the first-packet probe interprets the output of ping."""

from collections.abc import Iterator

import pytest

from wgmap_chaos.workloads.first_packet import LOSS_THRESHOLD, FirstReply, parse_replies

HEAD = "PING 10.66.2.1 (10.66.2.1) 56(84) bytes of data.\n"


def line(number: int, ms: float = 1.5) -> str:
    return f"64 bytes from 10.66.2.1: icmp_seq={number} ttl=64 time={ms:.2f} ms\n"


@pytest.mark.parametrize(
    ("numbers", "reply"),
    [
        ([1], FirstReply(1.5)),
        ([2, 1], FirstReply(101.5, overtaken=1)),
        ([4, 2, 3, 1], FirstReply(301.5, overtaken=3)),
        ([2, *range(3, 3 + LOSS_THRESHOLD)], FirstReply(101.5, lost=1)),
        ([3, 2, *range(4, 4 + LOSS_THRESHOLD)], FirstReply(201.5, lost=1, overtaken=1)),
        ([2], FirstReply(101.5, lost=1)),
        ([], None),
    ],
)
def test_a_reordered_ping_reply_does_not_count_as_lost(
    numbers: list[int], reply: FirstReply | None
) -> None:
    assert parse_replies([HEAD, *map(line, numbers)]) == reply


def test_a_packet_at_the_end_of_a_burst_is_not_lost() -> None:
    burst = [line(number).replace("time=1.5", "time=900.0") for number in (*range(2, 11), 1)]
    assert parse_replies(burst) == FirstReply(1000.0, overtaken=1)


def test_the_parser_stops_reading_ping_output_once_the_result_is_known() -> None:
    def lines(*numbers: int) -> Iterator[str]:
        yield HEAD
        yield from map(line, numbers)
        pytest.fail("all was known")

    assert parse_replies(lines(1)) == FirstReply(1.5)
    assert parse_replies(lines(2, 1)) == FirstReply(101.5, overtaken=1)
    assert parse_replies(lines(2, *range(3, 2 + LOSS_THRESHOLD), 2 + LOSS_THRESHOLD)) == FirstReply(
        101.5, lost=1
    )
