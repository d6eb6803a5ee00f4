"""Schemathesis sends a real server the requests that its OpenAPI description allows."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.processes.api_server import Api, serving

ST = Path(sys.executable).with_name("schemathesis")
LONG_S = int(os.environ.get("WGMAP_API_SECONDS") or 1200)
LONG = bool(os.environ.get("WGMAP_LONG") or os.environ.get("WGMAP_API_SECONDS"))
MAX_S = LONG_S if LONG else 25
SEED = os.environ.get("WGMAP_API_SEED") or "1"
EXAMPLES = 1000 if LONG else 20  # of each operation
# Requests without a token are rate-limited and get 429, so tokens have their own tests. Some
# requests are rightly refused for rules that a schema cannot express, such as a name that is taken.
NOT_CHECKED = ("ignored_auth", "missing_required_header", "positive_data_acceptance")
# These paths stream without end, change the cluster's members, or could revoke the test's own
# token. They have their own tests.
NOT_ASKED = ("/v1/events", "/v1/restore", "/v1/leader", "/v1/servers/{name}", "/v1/tokens/{name}")
# Schemathesis does not count 413 as a refusal, but an array with too many items can be too large.
CONFIG = """
[checks.negative_data_rejection]
expected-statuses = [400, 401, 403, 404, 405, 406, 409, 413, 415, 422, 428, 429]
"""


@pytest.fixture
def api(tmp_path: Path) -> Iterator[Api]:
    with serving(tmp_path) as running:
        yield running


@pytest.mark.slow
@pytest.mark.timeout(MAX_S + 900)
def test_responses_to_generated_requests_match_the_openapi_description(
    api: Api, tmp_path: Path
) -> None:
    described = tmp_path / "openapi.json"
    described.write_bytes(api.description())
    assert len(json.loads(described.read_bytes())["paths"]) > 15
    (tmp_path / "schemathesis.toml").write_text(CONFIG)
    command = [
        str(ST),
        "run",
        str(described),
        "--url",
        api.url,
        "--exclude-checks",
        ",".join(NOT_CHECKED),
        "--generation-with-security-parameters",
        "false",
        "--header",
        f"Authorization: Bearer {api.token}",
        "--tls-verify",
        str(api.files.certificate),
        "--no-color",
        "--seed",
        SEED,
        "--max-examples",
        str(EXAMPLES),
        "--phases",
        "examples,coverage,fuzzing",
        "--generation-database",
        "none",
        "--request-timeout",
        "10",
        "--rate-limit",
        "45/s",
        "--max-time",
        str(MAX_S),
        *(word for path in NOT_ASKED for word in ("--exclude-path", path)),
    ]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, cwd=tmp_path)
    output = api.server.output()
    assert ended.returncode == 0, ended.stdout + ended.stderr[-2000:] + output[-4000:]
    assert "a request failed" not in output
    assert api.token not in output
