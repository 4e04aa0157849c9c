"""Test what each scope allows, for every route and for every request that hafwd accepts.

The guard, the tokens and the audit log are real. Only the operations behind them are stand-ins.
"""

import asyncio
from itertools import combinations
from typing import get_args

import msgspec
import pytest
from structlog.testing import CapturingLogger

from hafw.base.paths import NodePaths
from hafw.node.web import audit, contract, tokens
from hafw.node.web.contract import ApiError, Call, Caller
from hafw.node.web.guard import WebGuard
from hafw.node.web.server.limits import RateLimiter
from hafw.node.web.server.routes import ROUTES
from tests.support.web import BODIES, FULL_TOKEN, FakeBackend, example_path, serving

JOB_PATHS = ("/api/v1/hosts", "/api/v1/vpn-users")
SCOPES = get_args(contract.Scope)
TOKENS = {
    "+".join(scopes): tokens.SharedToken("new", tokens.with_included(scopes), "", "")
    for size in range(len(SCOPES) + 1)
    for scopes in combinations(SCOPES, size)
} | {f"earlier {scope}": tokens.LocalToken("old", scope, "", "") for scope in ("read", "write")}
SECRET = "s" * 40
GUARDED = [route for route in ROUTES if route.path.startswith("/api/")]


class Hafwd:
    """The real guard in front of a stand-in, as the backend of hafw-webd."""

    def __init__(self, paths):
        self.operations = FakeBackend()
        self.guard = WebGuard(paths, self, CapturingLogger(), enabled=True)

    def describe(self, token):
        return {"name": token.name}

    async def read(self, request):
        return await self.operations.call(Caller("", FULL_TOKEN), request)

    async def change(self, request, _token, _client):
        return msgspec.json.decode(await self.read(request))

    async def call(self, caller, request):
        reply = await self.guard.answer(Call(0, caller, request))
        if reply.code:
            raise ApiError(reply.code, reply.error)
        return reply.body


@pytest.fixture
def paths(tmp_path, monkeypatch):
    monkeypatch.setattr("os.fdatasync", lambda _fd: None)
    for root in ("ETC", "LIB"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    NodePaths("gw1").etc.mkdir(parents=True)
    return NodePaths("gw1")


def hafwd_with(paths, kind):
    token = msgspec.structs.replace(TOKENS[kind], sha256=tokens.hash_secret(SECRET))
    tokens.write_tokens(paths, [token])
    return Hafwd(paths)


def is_allowed(kind, route):
    """Decide from the path and the method alone, and not from what the route declares."""
    if route.path == "/api/v1/token":
        return True
    if route.path.startswith(JOB_PATHS):
        return "hosts" in kind
    return "write" in kind or ("read" in kind and route.method == "GET")


def request_of(route):
    query = dict(
        pair.split("=") for pair in example_path(route).partition("?")[2].split("&") if pair
    )
    return route.request("main", query, msgspec.json.encode(BODIES[route.body]))


@pytest.mark.parametrize("kind", TOKENS)
def test_every_route_needs_its_scope(paths, kind):
    hafwd = hafwd_with(paths, kind)
    with serving(hafwd, limiter=RateLimiter(per_s=1e9)) as server:
        for route in GUARDED:
            if route.operation == "events" and is_allowed(kind, route):
                continue  # The stream would not end.
            hafwd.operations.requests.clear()
            response = server.fetch(example_path(route, "main"), SECRET, BODIES[route.body])
            assert response.status == (200 if is_allowed(kind, route) else 403), route.path
            assert is_allowed(kind, route) or hafwd.operations.requests == []


@pytest.mark.parametrize("kind", TOKENS)
def test_hafwd_does_not_rely_on_the_check_of_the_route(paths, kind):
    guard = hafwd_with(paths, kind).guard
    for route in GUARDED:
        reply = asyncio.run(guard.answer(Call(0, Caller("::1", SECRET), request_of(route))))
        assert reply.code == (None if is_allowed(kind, route) else "forbidden"), route.path


def test_the_routes_cover_all_requests_of_hafwd():
    others = {contract.Authorize, *get_args(contract.PublicRequest)}
    assert {type(request_of(route)) for route in GUARDED} == {*get_args(contract.Request)} - others


def test_every_job_is_audited_under_the_tokens_name_and_without_the_profile(paths):
    guard = hafwd_with(paths, "hosts").guard
    jobs = [route for route in GUARDED if route.path.startswith(JOB_PATHS) and route.body]
    for route in jobs:
        asyncio.run(guard.answer(Call(0, Caller("::1", SECRET), request_of(route))))
    records = [(at["event"], at["token"], at["operation"]) for at in audit.read_records(paths)]
    events = ("requested", "done")
    assert records == [(event, "new", route.operation) for route in jobs for event in events]
    assert "PrivateKey" not in audit.audit_file(paths).read_text()


@pytest.mark.parametrize("host", ["192.0.2.1", "0.0.0.0/0", "::1", "203.0.113.0-203.0.113.255"])
def test_the_scope_hosts_cannot_block_an_address_or_a_network(paths, host):
    with serving(hafwd_with(paths, "hosts")) as server:
        for path in ("block", "unblock"):
            assert server.fetch(f"/api/v1/hosts/{path}", SECRET, {"host": host}).status == 400
