"""The client of the agent's control socket."""

import json

from wgmap_agent.host import control_client


def test_a_name_that_a_server_chose_reaches_no_terminal_with_control_characters() -> None:
    line = json.dumps({"ok": {"group": {"name": "\x1b[2J\n"}}}).encode()
    assert control_client.parse(line) == {"ok": {"group": {"name": r"\x1b[2J\n"}}}
