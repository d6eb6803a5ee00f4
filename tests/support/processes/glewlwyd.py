"""Glewlwyd, a real OpenID Connect provider that asks for a password and a TOTP code.

It takes the claim ``auth_time`` from the cookie of the request for a token. So a proxy must serve
it in the origin of the page that signs in.
"""

import base64
import json
import shutil
import sqlite3
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.twofactor.totp import TOTP

from support.builders import tls
from support.ports import free_port
from support.processes.browser import Browser
from support.waiting import wait_until
from wgmap.clock import wall_time

ROOT = Path(__file__).parents[3] / ".venv/glewlwyd"
PASSWORD = "correct horse battery"
SECRET = b"12345678901234567890"
STEP_S = 30
needs_glewlwyd = pytest.mark.skipif(
    not ROOT.exists(), reason="needs Glewlwyd (scripts/setup.sh browser)"
)


class Glewlwyd:
    """A running provider, with its administrator's session."""

    def __init__(self, url: str, public_url: str, files: tls.Files) -> None:
        self.url = url
        self.issuer = f"{public_url}/api/oidc"
        self._trusting = files.trusting()
        self._admin = self._session()

    def _session(self) -> urllib.request.OpenerDirector:
        https = urllib.request.HTTPSHandler(context=self._trusting)
        return urllib.request.build_opener(https, urllib.request.HTTPCookieProcessor())

    def _send(self, method: str, path: str, body: Any, session: Any = None) -> None:
        headers = {"Content-Type": "application/json"}
        url = f"{self.url}/api/{path}"
        request = urllib.request.Request(url, json.dumps(body).encode(), headers, method=method)
        (session or self._admin).open(request).close()

    def signs_in_its_admin(self) -> bool:
        with suppress(OSError):
            self._send("POST", "auth/", {"username": "admin", "password": "password"})
            return True
        return False

    def set_up(self, client_id: str, redirect_uri: str) -> None:
        """Add a public client. Its tokens need TOTP, and have the claim `organization`."""
        otp = {"issuer": self.url, "secret-minimum-size": 16, "otp-length": 6, "hotp-allow": False}
        otp |= {"totp-allow": True, "totp-window": 0, "totp-start-offset": 0}
        scheme = {"module": "otp", "name": "otp", "display_name": "TOTP", "parameters": otp}
        self._send("POST", "mod/scheme/", scheme | {"expiration": 600, "max_use": 0})
        factor = {"0": [{"scheme_type": "otp", "scheme_name": "otp"}]}
        scope = {"display_name": "Sign in", "password_required": True, "scheme": factor}
        self._send("PUT", "scope/openid", scope | {"password_max_age": 0})
        plugin = {"module": "oidc", "name": "oidc", "display_name": "OIDC"}
        self._send("POST", "mod/plugin/", plugin | {"parameters": self._oidc_parameters()})
        client = {"client_id": client_id, "name": client_id, "confidential": False, "scope": []}
        client |= {"redirect_uri": [redirect_uri], "enabled": True}
        self._send("POST", "client/", client | {"authorization_type": ["code", "refresh_token"]})

    def _oidc_parameters(self) -> dict[str, Any]:
        key = rsa.generate_private_key(65537, 2048)
        pem = serialization.Encoding.PEM
        private = key.private_bytes(
            pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        public = key.public_key().public_bytes(pem, serialization.PublicFormat.SubjectPublicKeyInfo)
        organization = {"name": "organization", "user-property": "name", "type": "string"}
        return {
            "iss": self.issuer,
            "jwt-type": "rsa",
            "jwt-key-size": "256",
            "key": private.decode(),
            "cert": public.decode(),
            "jwks-show": True,
            "access-token-duration": 3600,
            "refresh-token-duration": 3600,
            "code-duration": 600,
            "auth-type-code-enabled": True,
            "auth-type-refresh-enabled": True,
            "auth-type-id-token-enabled": True,
            "auth-type-token-enabled": False,
            "auth-type-none-enabled": False,
            "auth-type-password-enabled": False,
            "auth-type-client-enabled": False,
            "pkce-allowed": True,
            "subject-type": "public",
            "scope": [],
            "allowed-scope": ["openid"],
            "claims": [
                organization | {"mandatory": True},
                {"name": "account", "user-property": "email", "type": "string", "mandatory": True},
            ],
        }

    def add_person(self, email: str, organization: str) -> None:
        """Add an account, whose user name is the first part of the address, and its TOTP secret."""
        name = email.partition("@")[0]
        account = {"username": name, "password": PASSWORD}
        details = {"email": email, "name": organization, "scope": ["openid", "g_profile"]}
        self._send("POST", "user/", account | details | {"enabled": True})
        own = self._session()
        self._send("POST", "auth/", account, own)
        value = {"type": "TOTP", "secret": base64.b32encode(SECRET).decode()}
        scheme = {"username": name, "scheme_type": "otp", "scheme_name": "otp"}
        registration = scheme | {"value": value | {"time_step_size": STEP_S}}
        self._send("POST", "profile/scheme/register/", registration, own)

    def sign_in(self, page: Browser, name: str) -> None:
        """Fill in the provider's own pages."""
        page.type("#username", name)
        page.type("#password", f"{PASSWORD}\n")
        page.wait_for("#otpSchemeForm input")
        wait_until(lambda: wall_time() % STEP_S < STEP_S - 5, "a code that lasts")
        code = TOTP(SECRET, 6, hashes.SHA1(), STEP_S).generate(int(wall_time()))
        page.type("#otpSchemeForm input", f"{code.decode()}\n")
        page.click("button[title^='Continue']")


def _write_files(directory: Path, port: int, public_url: str, files: tls.Files) -> Path:
    with closing(sqlite3.connect(directory / "db")) as database:
        schema = ROOT / "usr/share/dbconfig-common/data/glewlwyd/install/sqlite3"
        database.executescript(schema.read_text())
    pages = directory / "pages"
    absent = shutil.ignore_patterns("config.json", "*awesome*", "v5-*", "*.map")
    shutil.copytree(ROOT / "usr/share/glewlwyd/webapp", pages, ignore=absent)
    shutil.copy(ROOT / "usr/share/glewlwyd/templates/config.json", pages)
    modules = ROOT / "usr/lib/glewlwyd"
    (directory / "none").mkdir()
    settings = {
        "port": port,
        "bind_address": "127.0.0.1",
        "external_url": public_url,
        "login_url": "login.html",
        "api_prefix": "api",
        "static_files_path": f"{pages}/",
        "allow_origin": "*",
        "log_mode": "console",
        "log_level": "DEBUG",
        "cookie_secure": 1,
        "user_module_path": str(modules / "user"),
        "user_middleware_module_path": str(directory / "none"),
        "client_module_path": str(modules / "client"),
        "user_auth_scheme_module_path": str(modules / "scheme"),
        "plugin_module_path": str(modules / "plugin"),
        "use_secure_connection": True,
        "secure_connection_key_file": str(files.key),
        "secure_connection_pem_file": str(files.certificate),
        "hash_algorithm": "SHA512",
    }
    kinds = {"html": "text/html", "css": "text/css", "js": "text/javascript"}
    kinds["json"] = "application/json"
    types = (f'{{ extension = ".{end}"; mime_type = "{kind}"; }}' for end, kind in kinds.items())
    config = directory / "glewlwyd.conf"
    config.write_text(
        "".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items())
        + f'database = {{ type = "sqlite3"; path = "{directory}/db"; }}\n'
        + f"static_files_mime_types = ({', '.join(types)})\n"
    )
    return config


@contextmanager
def glewlwyd(directory: Path, public_url: str) -> Iterator[Glewlwyd]:
    """Run a provider on loopback, in the calling thread's network namespace."""
    directory.mkdir()
    files = tls.make(directory)
    port = free_port()
    config = _write_files(directory, port, public_url, files)
    command = ROOT / "usr/bin/glewlwyd", f"--config-file={config}"
    with (
        (directory / "log").open("w") as log,
        subprocess.Popen(command, stdout=log, stderr=log) as process,
    ):
        try:
            provider = Glewlwyd(f"https://127.0.0.1:{port}", public_url, files)
            wait_until(provider.signs_in_its_admin, (directory / "log").read_text)
            yield provider
        finally:
            process.kill()
