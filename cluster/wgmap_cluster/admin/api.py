"""The table of all operations of the API, and the description (OpenAPI 3.1) that is made of it.

Each operation is described where it is done: by its docstring and the types that it names.
"""

import inspect
from collections.abc import Iterable
from functools import cache
from http import HTTPStatus
from operator import itemgetter
from typing import Any, TypeAlias

from pydantic import TypeAdapter

from wgmap import __version__
from wgmap_cluster.admin.http.routing import BYTES, JSON, JSON_LINES, PROBLEM_JSON, Problem, Route
from wgmap_cluster.admin.http.tokens import Role
from wgmap_cluster.admin.operations import Operations
from wgmap_cluster.admin.views import InstanceView, MappingView, PeerView

PEER, INSTANCE = "/v1/peers/{name}", "/v1/instances/{instance}"
MAPPING = "/v1/mappings/{instance}/{address}/{length}"
READ, OPERATE, ADMIN = Role
REVISION, VERSION, TAG = map(itemgetter, ("revision", "version", "etag"))
Json: TypeAlias = dict[str, Any]
# What any request can end with; some of it only over TCP.
ALWAYS = (
    *(HTTPStatus.BAD_REQUEST, HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN),
    *(HTTPStatus.NOT_FOUND, HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE),
)
CHANGES = (HTTPStatus.CONFLICT, HTTPStatus.REQUEST_ENTITY_TOO_LARGE)


def table(of: Operations) -> list[Route]:
    """Return all routes."""
    browser, servers, invitations = of.browser, of.servers, of.invitations
    routes = [
        Route("GET", "/v1/peers", browser.peers, READ, list[PeerView]),
        Route("POST", "/v1/peers", of.add_peer, OPERATE, creates=True),
        Route("POST", "/v1/imports", of.import_peers, OPERATE),
        Route("GET", PEER, of.peer, READ, tag=REVISION),
        Route("PATCH", PEER, of.set_peer, OPERATE, tag=lambda answer: answer["peer"]["revision"]),
        Route("POST", f"{PEER}/revoke", of.revoke_peer, OPERATE),
        Route("GET", "/v1/status", of.status, READ),
        Route("GET", "/v1/test-alert", of.drill.show, READ),
        Route("POST", "/v1/test-alert", of.drill.start, OPERATE),
        Route("GET", "/v1/mappings", browser.mappings, READ, list[MappingView]),
        Route("GET", MAPPING, of.mapping, READ, tag=VERSION),
        Route("GET", "/v1/resolve", of.resolve, READ),
        Route("GET", "/v1/audit", of.audit, READ),
        Route("GET", "/v1/revocations", of.revocations, READ),
        Route("GET", "/v1/counters", of.count, READ),
        Route("GET", "/v1/digest", of.digest, READ),
        Route("GET", "/v1/contacts", of.contacts.show, READ),
        Route("GET", "/v1/history", of.history.samples, READ),
        Route("GET", "/v1/instances", of.instances, READ, list[InstanceView]),
        Route("GET", INSTANCE, of.instance, READ, tag=TAG),
        Route("PATCH", INSTANCE, of.set_instance, ADMIN, tag=TAG),
        Route("GET", "/v1/invitations", invitations.show, READ),
        Route("POST", "/v1/invitations", invitations.invite, OPERATE),
        Route("DELETE", "/v1/invitations/{invitation}", invitations.withdraw, OPERATE),
        Route("GET", "/v1/servers", servers.show, READ),
        Route("POST", "/v1/servers", servers.add, ADMIN),
        Route("DELETE", "/v1/servers/{name}", servers.remove, ADMIN),
        Route("POST", "/v1/leader", servers.lead, ADMIN),
        Route("GET", "/v1/events", of.events.show, READ, media=JSON_LINES),
        Route("GET", "/v1/backup", of.archive.backup, ADMIN, media=BYTES),
        Route("POST", "/v1/restore", of.archive.restore, ADMIN),
    ]

    @cache  # making it stops the process for a tenth of a second
    def describe() -> dict[str, object]:
        """Show the description of this API."""
        return openapi(routes)

    routes.append(Route("GET", "/v1/openapi.json", describe, READ))
    return routes


def openapi(routes: Iterable[Route]) -> Json:
    """Return the description of these routes."""
    schemas: Json = {}
    paths: Json = {}
    for route in routes:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route, schemas)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "wgmap admin API",
            "version": __version__,
            "summary": "Operate a wgmap cluster through any of its servers.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": "/"}],
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "schemas": dict(sorted(schemas.items())),
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _operation(route: Route, schemas: Json) -> Json:
    summary, _, more = inspect.cleandoc(route.function.__doc__ or "").partition("\n")
    operation: Json = {
        "operationId": route.function.__name__,
        "summary": summary.replace("``", "`"),
        "x-role": route.role.name.lower(),
        "parameters": [*_parameters(route), *_headers(route)],
        "responses": _responses(route, schemas),
    }
    if more.strip():
        operation["description"] = " ".join(more.split()).replace("``", "`")
    content: Json = {BYTES: {"schema": {}}} if "pieces" in route.hints else {}
    if "body" in route.hints:
        content = {JSON: {"schema": _schema(route.hints["body"], schemas, "validation")}}
    if content:
        operation["requestBody"] = {"required": True, "content": content}
    return operation


def _parameters(route: Route) -> list[Json]:
    schema = route.parameters.model_json_schema()
    return [
        {
            "name": name,
            "in": "path" if f"{{{name}}}" in route.path else "query",
            "description": each.pop("description", ""),
            "required": name in schema.get("required", ()),
            "schema": _sent(each),
        }
        for name, each in schema.get("properties", {}).items()
    ]


def _sent(schema: Json) -> Json:
    """Leave out null, which a query cannot say, and the name, which is next to it."""
    kinds = [kind for kind in schema.pop("anyOf", ()) if kind.get("type") != "null"]
    found = {key: value for key, value in schema.items() if key not in ("title", "default")}
    return found | (kinds[0] if len(kinds) == 1 else {"anyOf": kinds} if kinds else {})


def _headers(route: Route) -> list[Json]:
    if "revision" not in route.hints:
        return []
    schema = {"type": "string", "pattern": '^("[0-9]{1,18}"|\\*)$'}
    text = "Only if its ETag is still this one."
    return [{"name": "If-Match", "in": "header", "description": text, "schema": schema}]


def _responses(route: Route, schemas: Json) -> Json:
    answer = route.answer or route.hints["return"]
    is_json = route.media == JSON
    schema = _schema(answer, schemas, "serialization") if is_json else {}
    good = {
        str(int(status)): {
            "description": status.phrase,
            "content": {route.media: {"schema": schema}},
        }
        for status in (HTTPStatus.CREATED, HTTPStatus.OK)[0 if route.creates else 1 :]
    }
    problem = {"content": {PROBLEM_JSON: {"schema": _schema(Problem, schemas, "serialization")}}}
    statuses = {*ALWAYS, *(CHANGES if route.method != "GET" else ())}
    if "revision" in route.hints:
        statuses.add(HTTPStatus.PRECONDITION_FAILED)
    bad = {str(int(s)): {"description": s.phrase, **problem} for s in sorted(statuses)}
    return good | bad


def _schema(kind: Any, schemas: Json, mode: Any) -> Json:
    """Return the schema of a type; what it is made of goes into ``schemas``."""
    template = "#/components/schemas/{model}"
    schema = TypeAdapter(kind).json_schema(ref_template=template, mode=mode)
    schemas.update(schema.pop("$defs", {}))
    if schema.get("type") != "object" or "title" not in schema:
        return schema
    title = schema["title"]
    schemas[title] = schema
    return {"$ref": template.format(model=title)}
