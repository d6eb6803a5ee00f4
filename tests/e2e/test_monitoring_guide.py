"""A real Prometheus watches a new server, with the file that docs/operate/monitoring.md shows."""

import re
from pathlib import Path

import pytest

from scripts.package import SERVER, PackageTree
from support.documents import pages
from support.documents.shell import shell
from support.netns import netbed
from support.processes.ansible import PROGRAMS, needs_ansible
from support.processes.monitoring import RULES
from support.waiting import TIMEOUT_S, wait_until

pytestmark = [pytest.mark.netns, pytest.mark.slow, needs_ansible]
API = "http://127.0.0.1:9090/api/v1"


def test_the_packages_alert_fires_without_a_server_and_resolves_after_init(tmp_path: Path) -> None:
    PackageTree(SERVER, tmp_path).add_files()
    guide = pages.read("operate/monitoring")
    for path in re.findall(r"/(usr/share/[\w/.-]+)", guide):
        assert (tmp_path / path).is_file()
    settings = re.findall(r"```yaml\n(.*?)```", guide, re.DOTALL)[0]
    settings = settings.replace("/usr/", f"{tmp_path}/usr/").replace("15s", "2s")
    rules = tmp_path / "usr/share/wgmap-server/alerts.yml"
    rules.write_text(re.sub(r"for: [1-9]\w+", "for: 2s", rules.read_text()))
    directory = tmp_path / "ms1"
    directory.mkdir()
    (directory / "prometheus.yml").write_text(settings)

    with netbed("mon") as bed, shell(directory, bed.namespace("ms1").name) as host:

        def run(command: str) -> str:
            code, printed = host.run(command, 3 * TIMEOUT_S)
            assert code == 0, printed
            return printed

        def holds(query: str) -> bool:
            _, printed = host.run(f"curl -s {API}/query --data-urlencode 'query={query}'")
            return '"value"' in printed

        run(f"{PROGRAMS}/prometheus --config.file=prometheus.yml --storage.tsdb.path=data 2> log &")
        firing = 'ALERTS{alertname="WgmapControlPlaneDown", alertstate="firing"}'
        wait_until(lambda: holds(firing), "an alert fires without a server", 3 * TIMEOUT_S)
        run("apt install wgmap-server")
        run("wgmap-server init --endpoint 192.0.2.1")
        wait_until(lambda: not holds(firing), "the new server resolves the alert")
        assert set(re.findall(r'"name":"(Wgmap\w+)"', run(f"curl -s {API}/rules"))) == set(RULES)
        wait_until(lambda: holds("wgmap_server_backup_timestamp_seconds > 0"), "a backup is taken")
        assert not holds(RULES["WgmapBackupOld"]["expr"])
        assert re.search(r"BACKUP\nms1 .* \d+ (s|min)$", run("wgmap status"))
