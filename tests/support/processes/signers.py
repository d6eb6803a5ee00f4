"""Runs ``wgmap`` commands in forked processes, and prints their exit codes.

``together`` starts all at once. ``killed`` repeats each until it ends by itself, with SIGKILL one
step later each time. A step is a writing statement of SQL, or the start or the end of a change at
the API. After each kill, the ledger must be whole and have every certificate of the servers.
"""

import importlib
import itertools
import os
import signal
import sqlite3
import sys
from pathlib import Path
from typing import Any
from unittest import mock

from wgmap.cli.api_client import Client
from wgmap_cluster.cli.main import main
from wgmap_cluster.cli.trust.signing import decode
from wgmap_cluster.signing import directory


def _die_at(last_step: int) -> None:
    steps = itertools.count(1)
    connect = sqlite3.connect
    change = Client.change

    def step(statement: str = "") -> None:
        is_skipped = statement.strip().startswith(("SELECT", "PRAGMA", "BEGIN", "CREATE INDEX"))
        if not is_skipped and next(steps) == last_step:
            os.kill(os.getpid(), signal.SIGKILL)

    def traced_connect(*arguments: Any, **options: Any) -> Any:
        database = connect(*arguments, **options)
        database.set_trace_callback(step)
        return database

    def traced_change(*arguments: Any) -> Any:
        step()
        result = change(*arguments)
        step()
        return result

    mock.patch.object(sqlite3, "connect", traced_connect).start()
    mock.patch.object(Client, "change", traced_change).start()


def _start(command: str, last_step: int = 0) -> int:
    if pid := os.fork():
        return pid
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    _die_at(last_step)
    os._exit(main(command.split()))


def _wait(pid: int) -> int:
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    os.write(sys.stdout.fileno(), b"%d\n" % code)
    return code


def _check_ledger() -> None:
    client = Client(Path(os.environ["WGMAP_SOCKET"]))
    with directory.opened(Path(os.environ["WGMAP_TRUST"]), needs_settings=False) as signer:
        ledger = signer.ledger
        assert ledger.database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        for view in client.get("/v1/peers") + client.get("/v1/invitations"):
            certificate = signer.read(decode(view["certificate"]))
            assert certificate
            assert ledger.peer_of(certificate.serial)
            assert certificate.serial >= ledger.floor
        for entry in ledger.entries():
            for prefix in entry.certificate.prefixes:
                assert (prefix, entry.number, entry.name, True) in ledger.claims(prefix)


def _run(mode: str, *commands: str) -> None:
    for module in ("peer_files", "trust.renewal", "trust.settings"):  # once, not in each child
        importlib.import_module(f"wgmap_cluster.cli.{module}")
    if mode == "together":
        for pid in list(map(_start, commands)):
            _wait(pid)
        return
    for command in commands:
        steps = itertools.count(1)
        while _wait(_start(command, next(steps))) == -signal.SIGKILL:
            _check_ledger()


if __name__ == "__main__":
    _run(*sys.argv[1:])
