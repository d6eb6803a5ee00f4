"""Asks the servers' responders for soft state that is not in the log, such as subscriptions."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import TypeVar

import msgspec

from wgmap_cluster.log.interface import OperatorsLog
from wgmap_cluster.stream.messages import Query, Reply

TIMEOUT_S = 1.0  # for each server, which gives its responder half of it

ReplyT = TypeVar("ReplyT", bound=Reply)


async def ask(
    log: OperatorsLog, servers: Sequence[str], query: Query, reply_type: type[ReplyT]
) -> dict[str, ReplyT]:
    """Return the replies by server, without the servers that are silent or have another format."""
    request = msgspec.msgpack.encode(query)
    answers = await asyncio.gather(*(log.ask(server, request, TIMEOUT_S) for server in servers))
    replies = {}
    for server, answer in zip(servers, answers, strict=True):
        with suppress(msgspec.DecodeError):
            replies[server] = msgspec.msgpack.decode(answer or b"", type=reply_type)
    return replies
