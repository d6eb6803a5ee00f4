"""Default paths of the agent. They are not in ``config``, because that is slow to import."""

from pathlib import Path

CONFIG = Path("/etc/wgmap/agent.toml")
IDENTITY = "identity.toml"  # in the state directory
SYSCTL = Path("/etc/sysctl.d")
SOCKET = Path("/run/wgmap-agent/agent.sock")  # unless another one is configured
TENANTS_CONFIG = Path("/etc/wgmap/tenants.toml")  # on a machine of a shared gateway
TENANTS = Path("/run/wgmap-tenants")  # the supervisor's status, and a directory for each slot
