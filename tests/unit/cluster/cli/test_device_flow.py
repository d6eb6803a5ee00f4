"""The device flow of ``wgmap login``, at a provider that demands PKCE as Keycloak can."""

import base64
import time
from collections.abc import Mapping
from hashlib import sha256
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
        verifier = form["code_verifier"]
        assert 43 <= len(verifier) <= 128, "RFC 7636, 4.1"
        assert base64url(sha256(verifier.encode()).digest()) == self.challenges[-1]
        return {"id_token": self.id_token}


@pytest.fixture
def provider(monkeypatch: pytest.MonkeyPatch) -> Provider:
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
