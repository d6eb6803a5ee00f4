"""The client of the agent's control socket."""

import json

from wgmap_agent.host import control_client


def test_control_characters_in_a_name_from_a_server_are_escaped() -> None:
    line = json.dumps({"ok": {"group": {"name": "\x1b[2J\n"}}}).encode()
    assert control_client.parse(line) == {"ok": {"group": {"name": r"\x1b[2J\n"}}}
