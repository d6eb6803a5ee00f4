"""The two files of an agent: the host's identity, and its configuration."""

from pathlib import Path
from typing import Any

from wgmap.config import to_toml
from wgmap_agent.paths import IDENTITY

SERVER = {
    "name": "ms1",
    "control_key": "YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWE=",
    "endpoint": "192.0.2.1:51822",
    "control_address": "fd77:676d:6170::1",
}


def identity(**changes: Any) -> dict[str, Any]:
    """Return the identity of the host a1, with other values for these keys of ``[agent]``."""
    agent = {
        "name": "a1",
        "tenant": "default",
        "instance_id": 0,
        "prefixes": ["10.66.1.1/32"],
        "overlay": ["10.66.0.0/16"],
    }
    control = {"prefix": "fd77:676d:6170::/64"}
    return {"agent": agent | changes, "control": control, "server": [SERVER]}


def write_files(directory: Path, content: dict[str, Any] | None = None, **sections: Any) -> Path:
    """Write an identity into ``directory/state``, and return a configuration with these sections.

    The agent's socket is ``directory/agent.sock``.
    """
    state = directory / "state"
    state.mkdir(mode=0o700, exist_ok=True)
    (state / IDENTITY).write_text(to_toml(content or identity()))
    agent = {"state_dir": str(state), "socket": str(directory / "agent.sock")}
    path = directory / "agent.toml"
    path.write_text(to_toml(sections | {"agent": agent | sections.get("agent", {})}))
    return path
