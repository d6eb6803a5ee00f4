"""The device flow of ``wgmap login``, at a provider that demands PKCE as Keycloak can."""

import base64
import time
from collections.abc import Mapping
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from wgmap.errors import WgmapError
from wgmap_cluster.admin.oidc import discovery
from wgmap_cluster.cli import sign_in

ISSUER = "https://id.example.net"
SETTINGS = {"issuer": ISSUER, "client_id": "wgmap", "scope": "openid"}


def base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class Provider:
    """A fake identity provider that confirms each device code immediately."""

    def __init__(self) -> None:
        self.id_token = "header." + base64url(b'{"iat": 0, "exp": 300}') + ".signature"
        self.challenges: list[str] = []
        self.renewal: dict[str, str] = {}  # its answer to a refresh token

    def answer(self, url: str, form: Mapping[str, str] | None = None) -> dict[str, Any]:
        if form is None:
            urls = {name: f"{ISSUER}/{name}" for name in discovery.Endpoints._fields}
            return {"issuer": ISSUER, **urls}
        if url.endswith("/device_authorization_endpoint"):
            if form.get("code_challenge_method") != "S256":
                return {"error": "Missing parameter: code_challenge_method"}
            self.challenges.append(form["code_challenge"])
            return {
                "device_code": "d",
                "user_code": "u",
                "verification_uri": "v",
                "expires_in": 600,
            }
        if form["grant_type"] == "refresh_token":
            return self.renewal
        verifier = form["code_verifier"]
        assert 43 <= len(verifier) <= 128, "RFC 7636, 4.1"
        assert base64url(sha256(verifier.encode()).digest()) == self.challenges[-1]
        return {"id_token": self.id_token}


@pytest.fixture
def provider(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Provider:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    made = Provider()
    monkeypatch.setattr(sign_in, "_ask", made.answer)
    monkeypatch.setattr(time, "sleep", lambda _: None)
    return made


def test_each_sign_in_answers_a_new_pkce_challenge(provider: Provider) -> None:
    for _ in range(2):
        assert sign_in.run_device_flow(SETTINGS, [], print).id_token == provider.id_token
    assert len(set(provider.challenges)) == 2


def test_an_id_token_over_16_kb_is_refused_with_advice(provider: Provider) -> None:
    provider.id_token = provider.id_token.ljust(16 * 1024, "x")
    assert sign_in.run_device_flow(SETTINGS, [], print).id_token == provider.id_token
    provider.id_token += "x"
    with pytest.raises(WgmapError, match=r"over 16 KB.* fewer groups"):
        sign_in.run_device_flow(SETTINGS, [], print)


@pytest.mark.parametrize(
    ("refresh_token", "renewal", "reason"),
    [
        ("r", {"access_token": "a"}, "no ID token"),
        ("r", {"error": "invalid_grant"}, "invalid_grant"),
        ("", {}, "no refresh token"),
    ],
)
def test_a_sign_in_that_is_not_renewed_works_until_it_expires_and_then_says_so(
    provider: Provider, refresh_token: str, renewal: dict[str, str], reason: str
) -> None:
    provider.renewal = renewal
    fresh = sign_in.run_device_flow(SETTINGS, ["ms1"], print)
    due = replace(fresh, refresh_token=refresh_token, renew_at=0, expires_at=float("inf"))
    with sign_in.locked():
        sign_in.save(due)
    assert sign_in.current_token(["ms1"]) == provider.id_token
    sign_in.save(replace(due, expires_at=0))
    with pytest.raises(WgmapError, match=f"the sign-in has expired.*{reason}; run wgmap login"):
        sign_in.current_token(["ms1"])
