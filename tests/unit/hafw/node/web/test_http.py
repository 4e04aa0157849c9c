"""Test the HTTP side of hafw-webd on loopback, against a stand-in for hafwd."""

import json
import random
import socket
from contextlib import ExitStack, closing, suppress

import msgspec
import pytest

from hafw.features.metrics.endpoint import CLIENTS_MAX
from hafw.node.web import contract
from hafw.node.web.contract import ApiError
from hafw.node.web.server import app, limits, listener
from hafw.node.web.server.limits import RateLimiter
from hafw.node.web.server.openapi import openapi_document
from hafw.node.web.server.routes import ROUTES
from hafw.status.overview import summary
from tests.support.node_facts import document, facts
from tests.support.status_faults import FAULTS, Cluster
from tests.support.waiting import wait_20s as wait_for
from tests.support.web import (
    BODIES,
    FULL_TOKEN,
    READ_TOKEN,
    WRITE_TOKEN,
    FakeBackend,
    example_path,
    serving,
)

PLAIN_ROUTES = [route for route in ROUTES if route.operation != "events"]


@pytest.fixture
def backend():
    return FakeBackend()


@pytest.fixture
def server(backend, monkeypatch):
    monkeypatch.setattr(app, "EVENTS_POLL_S", 0.02)
    with serving(backend) as made:
        yield made


def ask(server, route, token):
    return server.fetch(example_path(route, "main"), token, BODIES[route.body])


def open_events(stack, server):
    connection = stack.enter_context(closing(server.connect()))
    connection.request("GET", "/api/v1/events", headers={"Authorization": f"Bearer {READ_TOKEN}"})
    return stack.enter_context(connection.getresponse())


def next_event(stream, kind):
    events = (json.loads(line[5:]) for line in stream if line.startswith(b"data:"))
    return next(event for event in events if event["event"] == kind)


def test_every_answer_has_its_documented_type(server):
    for route in PLAIN_ROUTES:
        response = ask(server, route, FULL_TOKEN)
        assert response.status == 200, route.path
        if isinstance(route.answer, str):
            assert response.headers["Content-Type"] == route.answer
        else:
            msgspec.json.decode(response.body, type=route.answer)


def test_everything_below_api_needs_a_token_and_every_change_the_scope_write(server, backend):
    for route in (route for route in ROUTES if route.path.startswith("/api/")):
        for token in (None, "x" * 40, "short", "\xe4" * 40):
            response = ask(server, route, token)
            assert (response.status, response.json["code"]) == (401, "unauthorized")
            assert response.headers["WWW-Authenticate"] == "Bearer"
        if route.method == "POST":
            assert ask(server, route, READ_TOKEN).status == 403
    assert backend.requests == []


def test_the_metrics_port_has_no_api_and_no_page(backend):
    with serving(backend, is_api=False) as server:
        assert server.fetch("/metrics?a=1&a=2").body == b"hafw_fit 1\n"
        head = server.fetch("/metrics", method="HEAD")
        assert (head.status, head.headers["Content-Length"]) == (200, "11")
        assert server.fetch("/metrics", body={}).status == 405
        for path in ("/", "/openapi.json", "/api/v1/status"):
            assert server.fetch(path, WRITE_TOKEN).status == 404
        with socket.create_connection(("127.0.0.1", server.port), 60) as old:
            old.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
            with old.makefile("rb") as answer:
                assert answer.read().endswith(b"\r\n\r\nhafw_fit 1\n")


def test_a_probe_that_says_no_is_503(server, backend):
    backend.answers["active"]["ok"] = False
    assert server.fetch("/health").status == 200
    assert server.fetch("/active?group=main").status == 503
    assert backend.requests[-1] == contract.Active("main")
    backend.answers["health"] = ApiError("unavailable", "hafwd does not answer")
    assert server.fetch("/health", method="HEAD").status == 503


def test_the_overview_has_the_causes_and_the_holder(server, backend):
    nodes = Cluster().isolate("gw2").nodes
    status = backend.answers["status"] = document({"gw1": nodes["gw1"]})
    overview = server.fetch("/api/v1/overview", READ_TOKEN).json
    assert (overview["healthy"], overview["verdict"]) == (False, summary(status))
    assert overview["problems"][0]["remedy"] in [row["do"] for row in status["problems"]]
    assert [row["role"] for row in overview["nodes"]][:2] == ["ACTIVE", "UNREACHABLE"]
    assert overview["topology"]["groups"][0]["holder"] == "gw1"


@pytest.mark.parametrize("name", FAULTS)
def test_only_harm_to_hosts_is_an_alarm_and_no_title_names_a_node_twice(server, backend, name):
    backend.answers["status"] = document(FAULTS[name]().nodes)
    overview = server.fetch("/api/v1/overview", READ_TOKEN).json
    is_harmful = overview["hosts"] == "outage" or name == "split brain"
    assert (overview["urgency"] == "alarm") == is_harmful
    assert (overview["urgency"] == "none") == (name == "healthy")
    assert not [at for at in overview["problems"] if at["title"].startswith("gw2: gw2 ")]


def test_the_page_needs_no_token_and_only_its_own_files_are_served(backend, tmp_path):
    (tmp_path / "page").mkdir()
    for name in ("page/index.html", "page/app.js", "page/notes.txt", "other.html"):
        (tmp_path / name).write_text(name)
    with serving(backend, page=tmp_path / "page") as server:
        index = server.fetch("/")
        assert index.body == b"page/index.html"
        assert "default-src 'none'" in index.headers["Content-Security-Policy"]
        assert server.fetch("/app.js").headers["Content-Type"].startswith("text/javascript")
        for path in ("/notes.txt", "/../other.html", "/%2e%2e/other.html", "/appxjs"):
            missing = server.fetch(path)
            assert (missing.status, missing.headers["X-Content-Type-Options"]) == (404, "nosniff")
        assert server.fetch("/openapi.json").json == json.loads(json.dumps(openapi_document()))


@pytest.mark.parametrize(
    ("path", "body", "status"),
    [
        ("flows?q=non_sense", None, 400),
        ("flows?q=tcp+udp", None, 400),
        ("flows?q=70000", None, 400),
        ("flows?q=fe80::1%25--config", None, 400),
        ("flows?q=%ff", None, 400),
        ("flows?limit=1001", None, 400),
        ("flows?limit=1&limit=2", None, 400),
        ("flows?port=80", None, 400),
        ("lists/..%2fetc", None, 404),
        ("lists/a%0a", None, 404),
        ("lists/%ff", None, 400),
        ("lists/blocked", {"action": "add", "entries": ["--from=/etc/passwd"]}, 400),
        ("lists/blocked", {"action": "replace", "entries": []}, 400),
        ("lists/blocked", {"action": "add", "entries": ["::1"], "file": "x"}, 400),
        ("groups/main/switchover", {"to": "gw2", "dryrun": True}, 400),
        ("groups/main/switchover?dry_run=true", {"to": "gw2"}, 400),
        ("nodes/gw1/drain", b"[" * 5000, 400),
        ("nodes/gw1/drain", b'{"why": "\xff"}', 400),
        ("nodes/gw1/drain", b" " * listener.BODY_BYTES_MAX + b"{}", 413),
        ("nodes/gw1/drain", {"wait_s": 61}, 400),
        ("nodes/gw1/drain", None, 405),
    ],
    ids=lambda value: str(value)[:40],
)
def test_bad_input_does_not_reach_hafwd(server, backend, path, body, status):
    response = server.fetch(f"/api/v1/{path}", WRITE_TOKEN, body)
    assert (response.status, set(response.json)) == (status, {"code", "error"})
    assert backend.requests == []


def test_a_search_takes_endpoints_as_the_page_prints_them_and_names_a_bad_port():
    [route] = (route for route in ROUTES if route.operation == "flows")
    request = route.request(None, {"q": "198.51.100.10:7 [2001:db8::1]:443"}, b"")
    assert request.networks == ("198.51.100.10/32", "2001:db8::1/128")
    assert request.ports == (7, 443)
    with pytest.raises(contract.ApiError, match="99999 is not a port"):
        route.request(None, {"q": "99999"}, b"")


def test_any_search_is_refused_or_becomes_a_request_that_hafwd_accepts():
    [route] = (route for route in ROUTES if route.operation == "flows")
    wanted = contract.FindFlows("tcp", ("192.0.2.0/24", "2001:db8::1/128"), (443,), 5)
    query = {"q": "TCP 192.0.2.7/24 443 2001:db8::1", "limit": "5"}
    assert route.request(None, query, b"") == wanted
    rng, accepted = random.Random(1), 0
    parts = ["tcp", "ping", "10.0.0.1", "::", "/", "8", "99999", "%", "-", " ", " ", "\n", "٣"]
    for _ in range(2000):
        with suppress(ApiError):
            request = route.request(None, {"q": "".join(rng.choices(parts, k=4))}, b"")
            encoded = msgspec.msgpack.encode(request)
            accepted += msgspec.msgpack.decode(encoded, type=contract.FindFlows) == request
    assert accepted > 50


def test_events_follow_the_status_until_the_token_is_revoked(server, backend):
    with ExitStack() as stack:
        stream = open_events(stack, server)
        assert stream.headers["Content-Type"] == "text/event-stream"
        assert next_event(stream, "active")["holder"] == "gw1"
        [move] = backend.answers["history"]["moves"]
        backend.answers["history"] = {"moves": [move, move | {"why": "a\n\ndata: b"}]}
        assert next_event(stream, "move")["why"] == "a\n\ndata: b"
        backend.answers["status"] = ApiError("unavailable", "hafwd does not answer")
        next_event(stream, "unknown")
        backend.answers["status"] = document({"gw1": facts("gw1", active=True)})
        next_event(stream, "cluster")
        del backend.tokens[READ_TOKEN]
        stream.read()


def test_streams_are_limited_and_a_closed_one_makes_room(server, monkeypatch):
    monkeypatch.setattr(app, "STREAMS_MAX", 2)
    with ExitStack() as stack:
        assert open_events(stack, server).status == 200
        with ExitStack() as second:
            assert open_events(second, server).status == 200
            assert open_events(second, server).status == 429
        wait_for("there is room", lambda: open_events(stack, server).status == 200)


def test_too_many_requests_are_refused_before_the_token_is_checked(backend):
    with serving(backend, limiter=RateLimiter(per_s=0, burst=2)) as server:
        responses = [server.fetch("/api/v1/lists") for _ in range(3)]
    assert [response.status for response in responses] == [401, 401, 429]
    assert responses[-1].headers["Retry-After"] == "1"


def test_each_address_has_its_own_rate_and_their_number_is_bounded():
    limiter = RateLimiter(per_s=1, burst=2)
    assert [limiter.admit("a", now=0) for _ in range(3)] == [True, True, False]
    assert limiter.admit("b", now=0)
    assert [limiter.admit("a", now=1.5) for _ in range(2)] == [True, False]
    assert all(limiter.admit(str(number), now=1.5) for number in range(limits.ADDRESSES_MAX))
    assert limiter.admit("a", now=1.5)


def test_idle_clients_displace_each_other_but_not_an_event_stream(backend, monkeypatch):
    monkeypatch.setattr(listener, "API_CLIENTS_MAX", CLIENTS_MAX)
    monkeypatch.setattr(listener, "CLIENT_S", 600)
    monkeypatch.setattr(app, "EVENTS_POLL_S", 0.1)
    with serving(backend) as server, ExitStack() as stack:
        stream = open_events(stack, server)
        idle = [
            stack.enter_context(socket.create_connection(("127.0.0.1", server.port), 60))
            for _ in range(CLIENTS_MAX)
        ]
        assert idle[0].recv(1) == b""
        assert server.fetch("/health").status == 200
        backend.answers["status"] = ApiError("unavailable", "hafwd does not answer")
        next_event(stream, "unknown")
