from dataclasses import replace
from pathlib import Path

import tomli_w

from support.builders.host_files import identity
from wgmap.config import parse
from wgmap_agent.config import Files
from wgmap_chaos.lab.settings import agent_settings, server_settings
from wgmap_chaos.lab.topology import plan
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.log.raft.settings import Settings


def test_a_server_accepts_the_configuration_that_the_lab_generates(tmp_path: Path) -> None:
    lab = plan(tmp_path, 3, 4)
    text = tomli_w.dumps(server_settings(lab, lab.servers[1]))
    config = parse(text, ServerConfig, "test")
    assert config.server.name == "ms2"
    assert config.mesh.interface == lab.servers[1].mesh_interface
    assert list(map(str, config.server.endpoints)) == ["192.0.2.2", "2001:db8:6::2"]
    assert [str(prefix) for prefix in config.overlay.prefixes] == ["10.66.0.0/16", "fd66::/64"]


def test_server_timeouts_are_raised_only_in_a_lab_with_the_patient_option(tmp_path: Path) -> None:
    def timeouts_s(*, is_patient: bool) -> tuple[float, float]:
        lab = replace(plan(tmp_path, 3, 4), is_patient=is_patient)
        text = tomli_w.dumps(server_settings(lab, lab.servers[0]))
        config = parse(text, ServerConfig, "test")
        return config.mesh.election_timeout_s, config.server.staleness_s

    assert timeouts_s(is_patient=False) == (Settings().election_min_s, 1.0)
    assert timeouts_s(is_patient=True) == (5.0, 5.0)


def test_a_server_gets_the_number_of_responders_of_the_lab(tmp_path: Path) -> None:
    lab = replace(plan(tmp_path, 3, 4), responders=2)
    settings = tomli_w.dumps(server_settings(lab, lab.servers[0]))
    assert parse(settings, ServerConfig, "test").server.responders == 2


def test_an_agent_accepts_the_configuration_of_the_lab(tmp_path: Path) -> None:
    lab = plan(tmp_path, 1, 2)
    agent = lab.agents[1]
    config = Files(Path(), agent_settings(lab, agent), identity()).combine()
    assert (config.tun.interface, config.data.interface) == (agent.tun, agent.data_interface)
    assert config.control.interface == agent.control_interface
    assert config.agent.state_dir == lab.paths.state("a2")
    assert config.agent.socket == lab.paths.socket("a2")
