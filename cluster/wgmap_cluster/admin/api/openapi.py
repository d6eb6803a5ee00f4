"""Generates the OpenAPI 3.1 document from the routes: their handlers' docstrings and types."""

import inspect
from collections.abc import AsyncGenerator, Iterable, Iterator
from functools import cache
from http import HTTPStatus
from typing import Any, Literal, NotRequired, TypeAlias

import msgspec
from pydantic import TypeAdapter
from typing_extensions import TypedDict

from wgmap import __version__
from wgmap.cli.api_client import REPETITION
from wgmap.protocol.shared_gateways import MACHINE_VERSION, VERSION_HEADER
from wgmap_cluster.admin.api.caller import ROOT, Caller
from wgmap_cluster.admin.api.paging import Page
from wgmap_cluster.admin.api.route import (
    BYTES,
    IF_MATCH,
    JSON,
    LAST_EVENT_ID,
    Polled,
    Route,
    is_message,
)
from wgmap_cluster.state.rows import Role

Json: TypeAlias = dict[str, Any]
PROBLEM_JSON = "application/problem+json"
# Any request can fail with these statuses, though some occur only over TCP.
COMMON_ERRORS = (
    HTTPStatus.BAD_REQUEST,
    HTTPStatus.UNAUTHORIZED,
    HTTPStatus.FORBIDDEN,
    HTTPStatus.NOT_FOUND,
    HTTPStatus.TOO_MANY_REQUESTS,
    HTTPStatus.SERVICE_UNAVAILABLE,
)
WRITE_ERRORS = (HTTPStatus.CONFLICT, HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
# The headers of responses. A required one is in every response whose description names it.
RESPONSE_HEADERS: Json = {
    "ETag": {
        "description": "The version of the resource, with its quotes, for a conditional request.",
        "required": True,
        "schema": {"type": "string"},
    },
    LAST_EVENT_ID: {
        "description": "The response reflects all events up to this ID; continue at /v1/events.",
        "required": True,
        "schema": {"type": "string"},
    },
    "Link": {
        "description": "The next page (RFC 8288), relative to the request. The last page has none.",
        "schema": {"type": "string"},
    },
    "Retry-After": {
        "description": "The seconds to wait before the request is repeated.",
        "required": True,
        "schema": {"type": "integer", "minimum": 0},
    },
    "Total-Count": {
        "description": "The number of rows in all pages together, if they were counted.",
        "schema": {"type": "integer", "minimum": 0},
    },
    "WWW-Authenticate": {
        "description": "Present if the request had no valid token (RFC 6750).",
        "schema": {"type": "string"},
    },
    "X-Accel-Buffering": {
        "description": "Tells a reverse proxy to pass a streamed response on at once.",
        "schema": {"type": "string", "enum": ["no"]},
    },
}
ERROR_HEADERS = {
    HTTPStatus.UNAUTHORIZED: ("WWW-Authenticate",),
    HTTPStatus.TOO_MANY_REQUESTS: ("Retry-After", "WWW-Authenticate"),
}


class Problem(TypedDict):
    """The body of an error response (RFC 9457)."""

    type: str
    title: str
    status: int
    detail: str
    position: NotRequired[int]  # of the invalid item in a batch, from 0


def with_document(routes: Iterable[Route]) -> list[Route]:
    """Return the routes, plus the route that serves their OpenAPI document."""

    @cache  # Generating the document blocks the process for a tenth of a second.
    def describe(*, for_tenant: bool) -> Json:
        return document(route for route in all_routes if route.is_for_tenants or not for_tenant)

    def show_openapi(caller: Caller = ROOT) -> dict[str, object]:
        """Show the OpenAPI description of this API; to a tenant, of the routes for tenants."""
        return describe(for_tenant=caller.is_tenant)

    all_routes = [*routes, Route("GET", "/v1/openapi.json", show_openapi, Role.READ)]
    return all_routes


def document(routes: Iterable[Route]) -> Json:
    """Return the OpenAPI document that describes these routes."""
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
            "description": "Every response has the headers `Cache-Control: no-store` and"
            " `X-Content-Type-Options: nosniff`.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": ".."}],  # relative to this document, wherever a proxy serves it
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "schemas": dict(sorted(schemas.items())),
            "headers": RESPONSE_HEADERS,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _operation(route: Route, schemas: Json) -> Json:
    docstring = inspect.cleandoc(route.function.__doc__ or "").replace("``", "`")
    summary, _, description = docstring.partition("\n")
    operation: Json = {
        "operationId": route.function.__name__,
        "summary": summary,
        "x-role": route.audience,
        "x-tenants": route.is_for_tenants,
        "parameters": [*_parameters(route), *_headers(route), *_machine_headers(route)],
        "responses": _responses(route, schemas),
    }
    if description.strip():
        operation["description"] = " ".join(description.split())
    if "body" in route.hints:
        schema = _schema(route.hints["body"], schemas, "validation")
        operation["requestBody"] = {"required": True, "content": {JSON: {"schema": schema}}}
    elif "chunks" in route.hints:
        operation["requestBody"] = {"required": True, "content": {BYTES: {"schema": {}}}}
    return operation


def _parameters(route: Route) -> list[Json]:
    model = route.parameters.model_json_schema()
    return [
        {
            "name": name,
            "in": "path" if f"{{{name}}}" in route.path else "query",
            "description": schema.pop("description", ""),
            "required": name in model.get("required", ()),
            "schema": _parameter_schema(schema),
        }
        for name, schema in model.get("properties", {}).items()
    ]


def _parameter_schema(schema: Json) -> Json:
    """Return a parameter's schema without null (a query cannot express it), title and default."""
    choices = [choice for choice in schema.pop("anyOf", ()) if choice.get("type") != "null"]
    result = {key: value for key, value in schema.items() if key not in ("title", "default")}
    if len(choices) == 1:
        result.update(choices[0])
    elif choices:
        result["anyOf"] = choices
    return result


def _machine_headers(route: Route) -> list[Json]:
    if "machine_version" not in route.hints:
        return []
    text = f"The version of the machine's contract. Below {MACHINE_VERSION} the status is 409."
    schema = {"type": "integer", "default": 1}
    return [{"name": VERSION_HEADER, "in": "header", "description": text, "schema": schema}]


def _headers(route: Route) -> list[Json]:
    if "last_event_id" in route.hints:
        text = "Begin after the event with this ID, or after the list that had this header."
        schema = {"type": "string"}
        return [{"name": LAST_EVENT_ID, "in": "header", "description": text, "schema": schema}]
    if route.may_return(Polled):
        text = "Answer with 304 if the ETag is still this one."
        schema = {"type": "string"}
        return [{"name": "If-None-Match", "in": "header", "description": text, "schema": schema}]
    if "revision" not in route.hints:
        return []
    schema = {"type": "string", "pattern": IF_MATCH.pattern}
    text = "Only if its ETag is still this one."
    headers = [{"name": "If-Match", "in": "header", "description": text, "schema": schema}]
    if "is_repetition" in route.hints:
        text = "With true, a stale If-Match is no error if the request would change nothing."
        schema = {"type": "string"}
        headers.append({"name": REPETITION, "in": "header", "description": text, "schema": schema})
    return headers


def _responses(route: Route, schemas: Json) -> Json:
    response_type = route.response_type or route.hints["return"]
    schema = _schema(response_type, schemas, "serialization") if route.media != BYTES else {}
    successes = [HTTPStatus.CREATED, HTTPStatus.OK] if route.creates else [HTTPStatus.OK]
    errors = list(COMMON_ERRORS)
    if route.method != "GET":
        errors += WRITE_ERRORS
    elif "machine_version" in route.hints:
        errors.append(HTTPStatus.CONFLICT)
    if "revision" in route.hints:
        errors.append(HTTPStatus.PRECONDITION_FAILED)
    if "last_event_id" in route.hints:
        errors.append(HTTPStatus.GONE)
    success = {route.media: {"schema": schema}}
    problem = {PROBLEM_JSON: {"schema": _schema(Problem, schemas, "serialization")}}
    headers = list(_success_headers(route))
    responses = {status: _response(status, headers, success) for status in successes}
    if route.may_return(Polled):
        responses[HTTPStatus.NOT_MODIFIED] = _response(HTTPStatus.NOT_MODIFIED, headers, None)
    for status in sorted(errors):
        responses[status] = _response(status, ERROR_HEADERS.get(status, ()), problem)
    return {str(int(status)): response for status, response in responses.items()}


def _success_headers(route: Route) -> Iterator[str]:
    """Yield the names of the headers that ``http.routing`` sets in a route's success response."""
    if route.etag or route.may_return(Polled):
        yield "ETag"
    if route.position:
        yield LAST_EVENT_ID
    if route.may_return(Page):
        yield from ("Link", "Total-Count")
    if route.may_return(Page, Iterator, AsyncGenerator):
        yield "X-Accel-Buffering"


def _response(status: HTTPStatus, headers: Iterable[str], content: Json | None) -> Json:
    response: Json = {"description": status.phrase}
    if references := {name: {"$ref": f"#/components/headers/{name}"} for name in headers}:
        response["headers"] = references
    if content:
        response["content"] = content
    return response


def _schema(annotation: Any, schemas: Json, mode: Literal["validation", "serialization"]) -> Json:
    """Return the schema of a type, and add the named types that it uses to ``schemas``."""
    if is_message(annotation):
        references, named = msgspec.json.schema_components(
            [annotation], ref_template="#/components/schemas/{name}"
        )
        schemas.update(named)
        return references[0]
    template = "#/components/schemas/{model}"
    schema = TypeAdapter(annotation).json_schema(ref_template=template, mode=mode)
    schemas.update(schema.pop("$defs", {}))
    if schema.get("type") != "object" or "title" not in schema:
        return schema
    title = schema["title"]
    schemas[title] = schema
    return {"$ref": template.format(model=title)}
