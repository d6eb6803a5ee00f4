"""The property of every reader of users' files: it gives a result, or names the cause."""

from contextlib import suppress
from pathlib import Path

from wgmap.cli.join_client import parse_invitation
from wgmap.errors import ConfigError
from wgmap.inputs import decode
from wgmap_cluster.cli.importing.rows import Options
from wgmap_cluster.cli.importing.run import parse_file
from wgmap_cluster.cli.times import parse_end, parse_time
from wgmap_cluster.policy import file as policy_file

OPTIONS = Options(True, Path("/unused"), "acme", 3600, False, False, None, None, None, ())
HUB_OPTIONS = OPTIONS._replace(address="192.0.2.10", gateway_key="A" * 43 + "=")


def check_file(data: bytes) -> int:
    """Give the bytes to each reader; return the number of rows that the imports find."""
    try:
        text = decode(data, "the file")
    except ConfigError:
        return 0
    for parse in parse_invitation, policy_file.parse:
        with suppress(ConfigError):
            parse(text)
    for parse in parse_end, parse_time:
        with suppress(ValueError):
            parse(text)
    rows = 0
    for options in OPTIONS, HUB_OPTIONS:
        with suppress(ConfigError):
            plan = parse_file(text, options)
            assert all(mistake.line > 0 and mistake.reason for mistake in plan.mistakes)
            rows += len(plan.rows)
    return rows
