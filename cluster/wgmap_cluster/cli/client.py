"""The former place of ``wgmap.cli.api_client``."""

from wgmap.cli.api_client import *  # noqa: F403
