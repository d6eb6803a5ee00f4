"""The commands of the administration guides work as they are printed."""

from pathlib import Path

import pytest

from support.documents.pages import GUIDES
from support.documents.reader import HOSTS, follow, machines

pytestmark = [pytest.mark.netns, pytest.mark.three_servers, pytest.mark.drill]


def test_the_guides_commands_work_as_printed_from_empty_hosts_to_a_replaced_server(
    tmp_path: Path,
) -> None:
    numbers = {name: number for number, name in enumerate(HOSTS, 1)}
    with machines(tmp_path, "doc", numbers) as shells:
        follow(GUIDES, shells)
