"""Default paths. They are apart from ``config``, which is slow to import."""

from pathlib import Path

CONFIG = Path("/etc/wgmap/agent.toml")
SOCKET = Path("/run/wgmap-agent/agent.sock")  # unless another one is configured
