"""The guide's command for a container suits Docker too; tests/image runs it with Podman."""

import re

from support.documents import pages


def test_the_command_has_no_option_that_only_podman_accepts() -> None:
    text = pages.read("deploy/containers").replace("\\\n", " ")
    [command] = re.findall(r"(?m)^podman run .*", text)
    capabilities = re.findall(r"--cap-add=(\S+)", command)
    assert capabilities
    assert not any("," in name for name in capabilities), "Docker takes one in each option"
    assert "--secret" not in command
