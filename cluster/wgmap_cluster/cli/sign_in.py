"""SSO on a workstation: the OAuth device flow (RFC 8628), the saved session, and its refresh.

The ID token goes only to the servers that were named at the sign-in, and the refresh token only to
the provider. The token is not verified here; the servers do that.
"""

import base64
import fcntl
import http.client
import json
import os
import secrets
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

from wgmap.errors import ConfigError, UnavailableError, WgmapError
from wgmap.text import one_line
from wgmap_cluster.admin.oidc import discovery

TIMEOUT_S = 10.0
POLL_S = 5  # the default interval, and its increase on request (RFC 8628, 3.5)
RENEW_AFTER = 0.8  # of a token's lifetime
MAX_RENEW_AFTER_S = 3600
_DEVICE_GRANT = "urn:ietf:params:oauth:grant-type:device_code"


@dataclass(frozen=True)
class SignIn:
    """A saved SSO session: its servers, the provider's endpoints, and the ID and refresh tokens."""

    servers: list[str]
    client_id: str
    token_endpoint: str
    revocation_endpoint: str
    id_token: str = field(default="", repr=False)
    refresh_token: str = field(default="", repr=False)
    renew_at: float = 0.0  # This and the next are Unix times by the workstation's clock.
    expires_at: float = 0.0


def run_device_flow(
    settings: Mapping[str, str], servers: list[str], tell: Callable[[str], None]
) -> SignIn:
    """Run the OAuth device flow, and wait until the user confirms its code. Raises WgmapError.

    ``tell`` shows the code to the user.
    """
    issuer = settings["issuer"]
    client = {"client_id": settings["client_id"]}
    with _provider_errors(issuer):
        urls = discovery.parse(_ask(discovery.document_url(issuer)), issuer)
        if not urls.device_authorization_endpoint:
            raise WgmapError(f"{issuer} offers no device flow; switch it on there, or use a token")
        verifier = secrets.token_urlsafe(32)
        form = client | {"scope": settings["scope"]} | _pkce_challenge(verifier)
        offer = _ask(urls.device_authorization_endpoint, form)
        _raise_refusal(offer)
        link = offer.get("verification_uri_complete") or offer["verification_uri"]
        tell(one_line(f"open {link} and confirm the code {offer['user_code']}"))
        answer = _poll(urls.token_endpoint, client | {"code_verifier": verifier}, offer)
        empty = SignIn(servers, client["client_id"], urls.token_endpoint, urls.revocation_endpoint)
        return _with_tokens(empty, answer)


def _pkce_challenge(verifier: str) -> dict[str, str]:
    """Return the parameters of PKCE (RFC 7636).

    The device flow has no PKCE by its standard, but Keycloak can demand it there too. Other
    providers must ignore parameters that they do not know (RFC 8628, 3.1; RFC 6749, 3.2).
    """
    challenge = base64.urlsafe_b64encode(sha256(verifier.encode()).digest()).rstrip(b"=")
    return {"code_challenge": challenge.decode(), "code_challenge_method": "S256"}


def _poll(url: str, client: dict[str, str], offer: Mapping[str, Any]) -> dict[str, Any]:
    form = client | {"grant_type": _DEVICE_GRANT, "device_code": offer["device_code"]}
    interval_s = max(1, int(offer.get("interval", POLL_S)))
    deadline = _unix_time() + int(offer["expires_in"])
    while _unix_time() < deadline:
        time.sleep(interval_s)
        answer = _ask(url, form)
        if answer.get("error") == "slow_down":
            interval_s += POLL_S
        elif answer.get("error") != "authorization_pending":
            return answer
    raise WgmapError("the code was not confirmed in time; run wgmap login again")


def _with_tokens(sign_in: SignIn, answer: Mapping[str, Any]) -> SignIn:
    _raise_refusal(answer)
    if "id_token" not in answer:  # A renewal may lack it (OpenID Connect Core, 12.2).
        raise WgmapError("the provider gave no ID token; run wgmap login again")
    if len(answer["id_token"]) > discovery.MAX_ID_TOKEN_BYTES:
        raise WgmapError(
            f"the ID token has over {discovery.MAX_ID_TOKEN_BYTES // 1024} KB, which no server"
            " accepts; ask an operator to have the provider send fewer groups"
        )
    payload = answer["id_token"].split(".")[1]
    claims = json.loads(base64.urlsafe_b64decode(payload + "=="))
    lifetime_s = claims["exp"] - claims["iat"]
    return replace(
        sign_in,
        id_token=answer["id_token"],
        refresh_token=answer.get("refresh_token", sign_in.refresh_token),
        renew_at=_unix_time() + min(RENEW_AFTER * lifetime_s, MAX_RENEW_AFTER_S),
        expires_at=_unix_time() + lifetime_s,
    )


def current_token(servers: Sequence[str]) -> str:
    """Return the ID token for these servers, refreshing it if that is due. Raises WgmapError."""
    with locked():
        sign_in = load()
        if sign_in is None or not set(servers) <= set(sign_in.servers):
            raise ConfigError("you have not signed in to these servers; run wgmap login")
        if _unix_time() >= sign_in.renew_at:
            try:
                sign_in = _renew(sign_in)
            except WgmapError as error:
                if _unix_time() >= sign_in.expires_at:
                    error.args = (f"the sign-in has expired, and was not renewed: {error}",)
                    raise
            save(sign_in)
        return sign_in.id_token


def _renew(sign_in: SignIn) -> SignIn:
    if not sign_in.refresh_token:
        raise WgmapError("the provider gave no refresh token; run wgmap login again")
    form = {
        "client_id": sign_in.client_id,
        "grant_type": "refresh_token",
        "refresh_token": sign_in.refresh_token,
    }
    with _provider_errors(sign_in.token_endpoint):
        return _with_tokens(sign_in, _ask(sign_in.token_endpoint, form))


def revoke(sign_in: SignIn) -> None:
    """Revoke the refresh token, if the provider supports that (RFC 7009). Raises WgmapError."""
    if sign_in.refresh_token and sign_in.revocation_endpoint:
        form = {"client_id": sign_in.client_id, "token": sign_in.refresh_token}
        with _provider_errors(sign_in.revocation_endpoint):
            _raise_refusal(_ask(sign_in.revocation_endpoint, form))


def path() -> Path:
    """Return the path of the saved SSO session, by the XDG Base Directory Specification."""
    base = os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state"
    return Path(base, "wgmap/sign-in.json")


@contextmanager
def locked() -> Iterator[None]:
    """Lock the saved session: a provider ends a session whose refresh token is used twice."""
    try:
        path().parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with path().with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield
    except OSError as error:
        raise WgmapError(f"{path()}: {error.strerror}") from error


def load() -> SignIn | None:
    """Return the saved SSO session, or None if its file is missing or corrupt."""
    try:
        return SignIn(**json.loads(path().read_bytes()))
    except (FileNotFoundError, TypeError, ValueError):
        return None


def save(sign_in: SignIn) -> None:
    """Save the SSO session in a file that only its owner can read."""
    with tempfile.NamedTemporaryFile("w", dir=path().parent, delete=False) as file:
        json.dump(asdict(sign_in), file)
    Path(file.name).replace(path())


def _ask(url: str, form: Mapping[str, str] | None = None) -> dict[str, Any]:
    """Send a GET or a form POST to the identity provider over TLS; also return OAuth errors."""
    parts = urlsplit(url)
    target = f"{parts.path}?{parts.query}" if parts.query else parts.path
    with closing(http.client.HTTPSConnection(parts.netloc, timeout=TIMEOUT_S)) as connection:
        if form is None:
            connection.request("GET", target)
        else:
            headers = {"Content-Type": "application/x-www-form-urlencoded"}
            connection.request("POST", target, urlencode(form), headers)
        response = connection.getresponse()
        body = response.read(discovery.MAX_DOCUMENT_BYTES)
    if response.status != 200 and b'"error"' not in body:
        raise ValueError(f"it answers with the status {response.status}")
    return discovery.parse_object(body or b"{}")


@contextmanager
def _provider_errors(url: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError, http.client.HTTPException) as error:
        advice = "API tokens and the admin socket work without it"
        raise UnavailableError(f"the provider at {url}: {error}; {advice}") from error
    except (AttributeError, LookupError, TypeError) as error:
        raise WgmapError(f"{url} gave an incomplete answer: {error}") from error


def _raise_refusal(answer: Mapping[str, Any]) -> None:
    if "error" in answer:
        reason = answer.get("error_description") or answer["error"]
        raise WgmapError(f"the provider refuses: {reason}; run wgmap login again")


def _unix_time() -> float:
    return datetime.now(UTC).timestamp()
