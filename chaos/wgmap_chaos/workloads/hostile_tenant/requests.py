"""The most expensive request that we know for each route of the admin API. No I/O.

The attacks are sent in the order of the table, and some use what an earlier one has made.
"""

import itertools
import re
from base64 import b64encode
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from http import HTTPStatus
from urllib.parse import urlencode

from wgmap.protocol import trust
from wgmap_chaos.workloads.hostile_tenant import estate
from wgmap_chaos.workloads.hostile_tenant.estate import BLOCKS, GROUP, NAME, POOL, TAGS, Json
from wgmap_cluster.admin.api.imports import MAX_ROWS
from wgmap_cluster.state.commands import MAX_RENEWED

COPIES = 8  # half the connections of a token
DONE = (HTTPStatus.OK, HTTPStatus.CREATED)
REFUSED = (HTTPStatus.BAD_REQUEST, HTTPStatus.CONFLICT)
LAST_INVITATION = "last-invitation"  # in a path: the ID of the one that was made last
CLOSED_ROUTES = (
    "GET /v1/backup",
    "POST /v1/confirm-upgrade",
    "GET /v1/contacts",
    "GET /v1/counters",
    "GET /v1/digest",
    "GET /v1/gateways",
    "POST /v1/gateways",
    "GET /v1/gateways/{gateway}",
    "PATCH /v1/gateways/{gateway}",
    "DELETE /v1/gateways/{gateway}",
    "GET /v1/gateways/{gateway}/seats/{seat}/tenants",
    "POST /v1/gateways/{gateway}/seats/{seat}",
    "GET /v1/history",
    "GET /v1/my/devices",
    "POST /v1/my/devices/{name}/key",
    "POST /v1/my/devices/{name}/lock",
    "POST /v1/my/devices/{name}/unlock",
    "POST /v1/tenants",
    "PATCH /v1/tenants/{tenant}",
    "DELETE /v1/tenants/{tenant}",
    "POST /v1/tenants/{tenant}/erase",
    "POST /v1/tenants/{tenant}/resume",
    "POST /v1/tenants/{tenant}/suspend",
    "DELETE /v1/tenants/{tenant}/handoff",
    "POST /v1/leader",
    "POST /v1/restore",
    "POST /v1/server-invitations",
    "GET /v1/servers",
    "DELETE /v1/servers/{name}",
    "GET /v1/status",
    "GET /v1/tokens",
    "POST /v1/tokens",
    "POST /v1/resume-tokens",
    "DELETE /v1/tokens/{name}",
)
_SERIALS = itertools.count()


@dataclass(frozen=True, slots=True)
class RequestAttack:
    """An expensive admin API request, of which several copies are sent at once."""

    route: str  # the method and the path, as the API declares them
    subject: str = NAME  # the values of that path's parameters, separated by slashes
    query: str = ""
    body: Callable[[], Json] | None = None
    variant: str = ""  # tells the attacks on one route apart
    expected: tuple[int, ...] = DONE  # the statuses which show that the request got its work done
    copies: int = COPIES

    @property
    def name(self) -> str:
        """The attack's name in the run's history."""
        return f"{self.route} ({self.variant})" if self.variant else self.route

    @property
    def method(self) -> str:
        """The HTTP method."""
        return self.route.split()[0]

    @property
    def target(self) -> str:
        """The request's URL path and query string."""
        values = itertools.cycle(self.subject.split("/"))
        path = re.sub(r"\{.*?\}", lambda _: next(values), self.route.split()[1])
        return f"{path}?{self.query}" if self.query else path


def _device_without_address() -> Json:
    """Return the request body for a new device for which finding a free address is slowest.

    The allocator must skip the addresses of all peers, and the device's own routed networks.
    """
    networks = [f"{POOL[-256 + 2 * number]}/31" for number in range(62)]
    return {"name": "t-homeless", "key": estate.new_key(), "prefixes": networks, "owner": "t"}


def _other_unlock() -> Json:
    return {"address": str(POOL[next(_SERIALS) % 256])}


def _most_rows() -> Json:
    """Return a full batch of an import, which is only checked. Each row needs a free address."""
    devices = ({"name": f"t-row{number}", "key": estate.new_key()} for number in range(MAX_ROWS))
    return {"rows": [{"device": device} for device in devices], "dry_run": True}


def _most_certificates() -> Json:
    renewed = {"name": "t-router1", "revision": 0, "certificate": "AAAA"}
    return {"peers": [renewed] * MAX_RENEWED}


@cache
def _same_import() -> Json:
    """Return the body of a bulk import of large peers, which is the same each time.

    Repeating it changes nothing, but could fill the replicated log.
    """
    return {"peers": [estate.largest_peer(f"t-same{block}", block) for block in range(10, 16)]}


def _import_that_fails_last() -> Json:
    peers = [
        {"name": f"t-{number}", "control_key": estate.new_key(), "prefixes": [str(POOL[-number])]}
        for number in range(2000, 2200)
    ]
    return {"peers": [*peers, estate.largest_peer("t-clash", 0)]}


def _other_tags() -> Json:
    """Return new tags for a peer, which make servers re-evaluate the policy for all its pairs."""
    return {"tags": [f"serial={next(_SERIALS)}", *TAGS[1:]]}


def _largest_group() -> Json:
    return {"name": "t-group", "prefixes": estate.addresses(20), "tags": TAGS}


def _largest_certificate() -> Json:
    """Return the body of a peer update with a certificate of the maximum size.

    A server refuses it only after all other work, because it would make the tenant signed.
    """
    return {**_other_tags(), "certificate": b64encode(bytes(trust.MAX_BYTES)).decode()}


def _largest_placement() -> Json:
    keys = dict.fromkeys(("key", "signer", "salt", "group_key"), estate.new_key())
    return {**keys, "certificates": ["AAAA" * (trust.MAX_BYTES // 3)] * 3}


def _other_policy() -> Json:
    return estate.largest_policy(1 + next(_SERIALS) % 1000)


def _policy_with_late_error() -> Json:
    """Return a policy with an error at its end, whose line number the parser must search for."""
    return {"text": "\n" * 130_000 + '# x\n[rules.""]\n'}


def _policy_with_deep_keys() -> Json:
    """Return a policy with very long dotted keys, which take the TOML parser quadratic time."""
    return {"text": "".join(f"k{number}{'.a' * 990} = 1\n" for number in range(60))}


_ALL_TAGS = urlencode({"tag": TAGS, "search": "t", "limit": 1000}, doseq=True)
_refused = partial(RequestAttack, expected=REFUSED)
ATTACKS = (
    # A server takes one policy of a tenant at a time, and turns copies away at no cost.
    RequestAttack("PUT /v1/policy", body=_other_policy, copies=1),
    RequestAttack("GET /v1/policy"),
    RequestAttack("GET /v1/policy/why", query="source=t-router0&destination=t-router1", copies=4),
    RequestAttack("POST /v1/devices", body=_device_without_address),
    RequestAttack("GET /v1/devices/{name}", "t-homeless"),
    RequestAttack("POST /v1/devices/{name}/unlock", "t-homeless", body=_other_unlock),
    RequestAttack("GET /v1/peers/{name}/inspection", "t-router0"),
    RequestAttack("POST /v1/devices/{name}/lock", "t-homeless"),
    RequestAttack("DELETE /v1/peers/{name}", "t-homeless", variant="device"),
    _refused("POST /v1/placements", body=_largest_placement),
    RequestAttack("POST /v1/imports", body=_same_import, variant="unchanged"),
    _refused("POST /v1/imports", body=_import_that_fails_last, variant="refused"),
    RequestAttack("POST /v1/imports/rows", body=_most_rows),
    RequestAttack("POST /v1/certificates", body=_most_certificates),
    RequestAttack("POST /v1/peers", body=partial(estate.largest_peer, "t-brief", 21)),
    RequestAttack("POST /v1/peers/{name}/revoke", "t-brief"),
    RequestAttack("POST /v1/peers/{name}/diff", "t-router1", body=_other_tags, copies=1),
    RequestAttack("PATCH /v1/peers/{name}", "t-router1", body=_other_tags),
    RequestAttack(
        "PATCH /v1/peers/{name}",
        "t-router1",
        body=_largest_certificate,
        variant="certificate",
        expected=(HTTPStatus.FORBIDDEN,),
    ),
    RequestAttack("POST /v1/peers/{name}/suspend", "t-router2"),  # Its host goes on sending.
    RequestAttack("GET /v1/peers", variant="all"),
    RequestAttack("GET /v1/peers", query=_ALL_TAGS, variant="filtered"),
    RequestAttack("GET /v1/peers/{name}", "t-router0"),
    RequestAttack("POST /v1/groups", body=_largest_group),
    RequestAttack("PATCH /v1/groups/{name}", GROUP, body=_other_tags),
    RequestAttack("GET /v1/groups"),
    RequestAttack("GET /v1/groups/{name}", GROUP),
    RequestAttack("DELETE /v1/peers/{name}", "t-group", variant="group"),
    RequestAttack("POST /v1/peers/{name}/resume", "t-router2"),
    RequestAttack("POST /v1/invitations", body=estate.INVITATION.copy, copies=2),
    RequestAttack("GET /v1/invitations"),
    RequestAttack("DELETE /v1/invitations", query="person=nobody"),
    RequestAttack("DELETE /v1/invitations/{invitation}", LAST_INVITATION),
    RequestAttack("GET /v1/mappings", query="limit=0"),
    # This mapping exists only if the servers have accepted the largest registration.
    RequestAttack("GET /v1/mappings/{tenant}/{address}/{length}", f"{NAME}/{BLOCKS[0][-2]}/32"),
    RequestAttack("GET /v1/resolve", query=f"eid={POOL[-1]}"),
    RequestAttack("GET /v1/tenants"),
    RequestAttack("GET /v1/tenants/{tenant}"),
    RequestAttack("GET /v1/fleet"),
    RequestAttack("GET /v1/usage"),
    RequestAttack("GET /v1/usage/csv"),
    RequestAttack("GET /v1/usage/devices"),
    RequestAttack("GET /v1/usage/months"),
    RequestAttack("GET /v1/audit", query="since_time=1&limit=10000"),
    RequestAttack("GET /v1/audit/search", query="search=nowhere"),
    RequestAttack("GET /v1/events"),
    RequestAttack("GET /v1/revocations"),
    RequestAttack("GET /v1/openapi.json"),
    RequestAttack("GET /v1/whoami"),
    # On a slow machine this one is refused, after all the time that an evaluation may take.
    RequestAttack("POST /v1/policy/diff", body=_other_policy, expected=DONE + REFUSED, copies=1),
    _refused("POST /v1/policy/diff", body=_policy_with_late_error, variant="late error", copies=1),
    _refused("POST /v1/policy/diff", body=_policy_with_deep_keys, variant="deep keys", copies=1),
    RequestAttack("DELETE /v1/policy", copies=1),
    *(RequestAttack(route, expected=(HTTPStatus.FORBIDDEN,), copies=1) for route in CLOSED_ROUTES),
)
