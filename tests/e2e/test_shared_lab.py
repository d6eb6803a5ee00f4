"""The checks that follow every test on the shared lab."""

import pytest

from support.lab import Lab
from support.lisp_client import silenced
from support.shared_lab import problems, reset_faults
from support.waiting import wait_until
from wgmap_chaos.lab import commands

pytestmark = [pytest.mark.slow, pytest.mark.netns, pytest.mark.one_server]

DROP_EVERYTHING = "table inet test { chain input { type filter hook input priority 0; drop; }; }"


def test_a_dead_agent_is_named(lab: Lab) -> None:
    with silenced(lab, "a4"):
        wait_until(lambda: problems(lab) == ["a4 does not answer"], lambda: str(problems(lab)))


def test_faults_that_a_test_left_behind_are_reset(lab: Lab) -> None:
    netns = lab.file.agents[3].netns
    tables = lab.run(netns, "nft", "list tables")
    lab.run(netns, "nft", DROP_EVERYTHING)
    commands.set_quality(lab.directory, delay_ms=5)

    reset_faults(lab)

    assert lab.run(netns, "nft", "list tables") == tables
    assert commands.set_quality(lab.directory).perfect
