"""The libraries' lazy initialisation happens at the agent's start."""

import subprocess
import sys

# The start ends at the missing configuration. A new interpreter has no modules of other tests.
START_AND_DECODE = """
import asyncio, contextlib, pathlib, sys
import dns.rdata
from wgmap.errors import ConfigError
from wgmap_agent.daemon import process

with contextlib.suppress(ConfigError):
    asyncio.run(process.run(pathlib.Path("/nonexistent/agent.toml")))
loaded = set(sys.modules)
dns.rdata.from_wire("IN", "A", bytes(4), 0, 4)
dns.rdata.from_wire("IN", "AAAA", bytes(16), 0, 16)
print(*set(sys.modules) - loaded)
"""


def test_decoding_the_first_dns_answer_imports_no_module() -> None:
    imported = subprocess.check_output([sys.executable, "-c", START_AND_DECODE], text=True)
    assert imported.split() == []
