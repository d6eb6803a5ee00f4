"""A server on the embedded log runs without the libraries of etcd."""

import subprocess
import sys

# A new interpreter has no modules of other tests.
PROGRAM = """
import sys
import wgmap_cluster.admin.__main__
import wgmap_cluster.cli.doctor_checks
import wgmap_cluster.replica.__main__
import wgmap_cluster.setup.founding
import wgmap_cluster.supervisor.supervisor
print(*sys.modules)
"""


def test_the_raft_engine_imports_no_etcd_or_grpc_library() -> None:
    imported = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True).split()
    assert "wgmap_cluster.log.raft.log" in imported
    assert not {"aetcd", "grpc", "google.protobuf"} & set(imported)
