"""The guides for providers work as they are printed, on a network with BIRD."""

import json
import re
import shutil
from pathlib import Path

import pytest

from support.documents import pages
from support.documents.provider import GATEWAYS, HOSTS
from support.documents.reader import COMMAND_S, follow, machines
from support.waiting import wait_until

pytestmark = [
    pytest.mark.netns,
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("bird"), reason="no BIRD; run scripts/setup.sh bird"),
]


@pytest.mark.drill
def test_the_internet_reaches_a_customers_public_addresses(tmp_path: Path) -> None:
    with machines(tmp_path, "p", HOSTS | {"cpe": 20}) as shells:
        follow(("customers/public-addresses",), shells)


@pytest.mark.drill
def test_a_phone_reaches_a_hosted_server_and_the_internet_by_the_hand_off(tmp_path: Path) -> None:
    with machines(tmp_path, "h", HOSTS | {"phone": 20}) as shells:
        try:
            follow(("customers/handoff",), shells)
        finally:
            stop_gateways(shells)


def stop_gateways(shells: dict) -> None:
    """End the workers, which would outlive their shells."""
    for name in GATEWAYS:
        stop = "systemctl stop wgmap-tenants; wgmap-agent disable-shared-gateway"
        shells[name].run(stop, COMMAND_S)


def test_a_month_of_moving_in_support_calls_and_bills(tmp_path: Path) -> None:
    with machines(tmp_path, "m", HOSTS | {"cpe": 20}) as shells:

        def run(host: str, command: str) -> str:
            code, printed = shells[host].run(command, COMMAND_S)
            assert code == 0, f"{command}\n{printed}"
            return printed

        def wait_for(command: str, phrase: str) -> None:
            wait_until(
                lambda: phrase in shells["ms1"].run(command, COMMAND_S)[1], phrase, max_poll_s=1
            )

        show = "wgmap peer show shop-router --tenant 10001"
        month = 'wgmap usage --month "$(date -u +%Y-%m)"'
        try:
            follow(pages.MONTH, shells)
            # The guide has replaced the router's key, and the router still has the old file.
            run("cpe", "systemctl restart wg-quick@wg0")
            wait_for(show, "its replaced key still tries, from 192.0.2.20")
            run("cpe", "cp ../workstation/shop-router.conf /etc/wireguard/wg0.conf")
            run("cpe", "systemctl restart wg-quick@wg0 && ping -c 1 -w 60 10.66.255.1")

            rule = 'rules.staff = { from = ["staf"], to = ["*"], ports = ["*"] }'
            run("ms1", f"echo '{rule}' > policy.toml")
            preview = run("ms1", "wgmap policy apply policy.toml --tenant 10001")
            assert "devices that lose access: 2 of 2" in preview
            every_third = "icmp type echo-request numgen inc mod 3 == 0 drop"
            chain = f"chain input {{ type filter hook input priority 0; {every_third}; }}"
            run("cpe", f"nft 'table inet lossy {{ {chain}; }}'")
            wait_for("wgmap trace shop-router --tenant 10001", "of 20 pings are lost")

            run("ms1", "wgmap tenant delete 10001 --with-peers --yes")
            rows = json.loads(run("ms1", f"{month} --json"))
            [row] = (row for row in rows if row["tenant"] == "10001")
            assert (row["deleted"], row["devices"]) == (True, 2)
            assert row["to_bill"] == row["gateway_in"] + row["gateway_out"] > 0
            run("ms1", "wgmap tenant erase 10001 --yes")
            kept = run("ms1", f"wgmap audit; wgmap events; {month} --csv")
            assert f"#{row['instance_id']}" in kept
            assert not re.search(r"\b10001\b|Bakery|shop-router|192\.168\.11", kept)
        finally:
            stop_gateways(shells)
