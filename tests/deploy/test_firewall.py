"""The firewall rules that Ansible writes for wgmap's own interfaces."""

from pathlib import Path

ROLES = Path(__file__).parents[2] / "deploy/ansible/roles"
RULE = """{% for interface in common_open %}
        oifname "{{ interface }}" meta l4proto { tcp, udp } meta skuid != { "root", "{{ common_user }}" } counter drop
{% endfor %}"""  # noqa: E501


def test_only_the_daemon_and_root_speak_with_the_address_of_a_host() -> None:
    """Any other user could register as this agent, or write to the log as this server."""
    rules = (ROLES / "common/templates/firewall.nft.j2").read_text()
    assert RULE in rules.partition("hook output")[2].partition("    chain")[0]
