"""Generate the OpenAPI 3.1 document of the HTTP API from its routes and types. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from hafw.node.web import model
from hafw.node.web.contract import ErrorCode, Name
from hafw.node.web.server.routes import JSON, ROUTES, STATUS_OF, Route

_MEANINGS: dict[ErrorCode, str] = {
    "invalid": "A parameter or the body is invalid.",
    "unauthorized": "The token is missing or unknown.",
    "forbidden": "The token lacks the scope.",
    "not_found": "There is no such node, group, list or revision.",
    "refused": "The request is valid, but cannot be carried out on this node or now.",
    "too_large": "The body is too large.",
    "rate_limited": "There are too many requests. Repeat this one after `Retry-After` seconds.",
    "unavailable": "A daemon does not answer. The outcome of a change may be unknown.",
}


def openapi_document() -> dict[str, Any]:
    """Return the OpenAPI document."""
    named = [model.Error, *(kind for route in ROUTES for kind in (route.answer, route.body))]
    types = [kind for kind in dict.fromkeys(named) if isinstance(kind, type)]
    references, schemas = msgspec.json.schema_components(
        types, ref_template="#/components/schemas/{name}"
    )
    by_type = dict(zip(types, references, strict=True))
    paths: dict[str, dict[str, Any]] = {}
    for route in ROUTES:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route, by_type)
    token = {"type": "http", "scheme": "bearer", "description": "From `hafwctl api token add`."}
    return {
        "openapi": "3.1.0",
        "info": {"title": "hafw", "version": "1"},
        "paths": paths,
        "components": {"schemas": schemas, "securitySchemes": {"token": token}},
    }


def _operation(route: Route, references: Mapping[Any, Any]) -> dict[str, Any]:
    """Describe one route. `references` has the schema of each named type."""
    query = msgspec.json.schema(route.query)["$defs"][route.query.__name__]
    parameters: list[dict[str, Any]] = [
        {
            "name": name,
            "in": "query",
            "required": name in query["required"],
            "schema": _without_empty_default(schema),
        }
        for name, schema in query["properties"].items()
    ]
    if "{name}" in route.path:
        name = {"name": "name", "in": "path", "required": True}
        parameters.insert(0, name | {"schema": msgspec.json.schema(Name)})
    scopes = [] if route.scope == "any" else [route.scope]
    operation: dict[str, Any] = {
        "operationId": route.operation,
        "summary": route.summary,
        "parameters": parameters,
        "security": [{"token": scopes}] if route.scope else [],
        "responses": _responses(route, references),
    }
    if route.body:
        content = {JSON: {"schema": references[route.body]}}
        operation["requestBody"] = {"required": True, "content": content}
    return operation


def _without_empty_default(schema: dict[str, Any]) -> dict[str, Any]:
    """Remove the default "", which only stands for a parameter that is not given."""
    return {key: value for key, value in schema.items() if (key, value) != ("default", "")}


def _responses(route: Route, references: Mapping[Any, Any]) -> dict[str, Any]:
    """Describe the responses of one route, by status code."""
    error = references[model.Error]
    codes: list[ErrorCode] = ["invalid", "rate_limited", "unavailable"]
    if route.scope:
        codes += ["unauthorized", "refused"]
    if route.scope not in (None, "any"):
        codes.append("forbidden")
    if route.body:
        codes.append("too_large")
    if "{name}" in route.path or route.operation in ("active", "revision_diff"):
        codes.append("not_found")
    content: dict[str, Any]
    if isinstance(route.answer, str):
        content = {route.answer.partition(";")[0]: {}}
    else:
        content = {JSON: {"schema": references[route.answer]}}
    responses = {"200": {"description": "Success.", "content": content}}
    for code in sorted(codes, key=STATUS_OF.__getitem__):
        described = {"description": _MEANINGS[code], "content": {JSON: {"schema": error}}}
        responses[str(STATUS_OF[code])] = described
    if route.answer is model.Probe:
        responses["503"] = {
            "description": "The answer is no, or hafwd does not answer.",
            "content": {JSON: {"schema": {"anyOf": [references[model.Probe], error]}}},
        }
    return responses
