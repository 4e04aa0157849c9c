"""Test hafw-webd as a process on loopback, with hafwd's real supervision, tokens and audit log.

Only the operations behind `WebGuard` are stand-ins.
"""

import asyncio
import os
import random
import re
import signal
import ssl
import subprocess
import sys
import time
from contextlib import asynccontextmanager, suppress
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from types import SimpleNamespace
from typing import get_args
from unittest.mock import AsyncMock

import msgspec
import pytest
from structlog.testing import CapturingLogger

from hafw.base.errors import RefusedError
from hafw.base.paths import NodePaths
from hafw.base.process.privileges import user_of
from hafw.config.api import ApiConfig
from hafw.config.load import load_cluster
from hafw.config.metrics import MetricsConfig
from hafw.features.metrics.endpoint import open_listener
from hafw.node.web import audit, contract, tokens
from hafw.node.web import component as web
from hafw.node.web import requests as web_requests
from hafw.node.web.certificate import certificate_file
from hafw.node.web.component import WebDaemon
from hafw.node.web.contract import ApiError, Call, Caller
from hafw.node.web.guard import WAITING_MAX, WebGuard
from hafw.node.web.server.routes import ROUTES
from tests.support.node_facts import CONFIG
from tests.support.paths import ROOT
from tests.support.web import READ_TOKEN, WRITE_TOKEN, FakeBackend, example_path, fetch

WITHOUT_LATER_IMPORTS = """
import sys
from hafw.node.web.server import daemon

def drop_privileges(user, real=daemon.drop_privileges):
    real(user)
    sys.meta_path.clear()  # The user may be unable to read the source files.

daemon.drop_privileges = drop_privileges
daemon.main()
"""
DRAIN = contract.DrainNode("gw2", contract.DrainChange("a\nb"))


class Operations:
    def __init__(self):
        self.backend, self.changes, self.error = FakeBackend(), [], None
        self.may_finish = asyncio.Event()
        self.may_finish.set()

    def describe(self, token):
        return {"name": token.name, "scopes": token.scopes, "node": "gw1", "role": "gateway"}

    async def read(self, request):
        return await self.backend.call(Caller("", READ_TOKEN), request)

    async def change(self, request, token, client):
        self.changes.append((request, token, client))
        await self.may_finish.wait()
        if self.error:
            raise self.error
        return {"changed": True, "dry_run": False, "warnings": []}


@pytest.fixture
def paths(tmp_path, monkeypatch):
    for root in ("ETC", "LIB"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    made = NodePaths("gw1")
    made.etc.mkdir(parents=True)
    stored = [
        tokens.LocalToken(f"{scope}r", scope, tokens.hash_secret(secret), "")
        for scope, secret in (("read", READ_TOKEN), ("write", WRITE_TOKEN))
    ]
    tokens.write_tokens(made, stored)
    return made


def guard_of(paths, operations, *, enabled=True):
    return WebGuard(paths, operations, CapturingLogger(), enabled=enabled)


def codes(guard, token, *requests):
    async def answer():
        return [(await guard.answer(Call(1, Caller("::1", token), one))).code for one in requests]

    return asyncio.run(answer())


def events(paths):
    return [record["event"] for record in audit.read_records(paths)]


# ---- what hafwd accepts -------------------------------------------------------------------------


def test_hafwd_checks_the_token_of_every_call_itself(paths):
    operations = Operations()
    guard = guard_of(paths, operations)
    requests = [
        contract.Health(), contract.Read("status"), contract.ReadList("blocked"),
        contract.ReadTable(), contract.CompareRevisions(1, 2),
        contract.TracePacket(contract.Packet("ping", "::1", "::2")),
        contract.FindFlows(), DRAIN, contract.SetNodeOnline("gw2", DRAIN.body),
        contract.MoveGroup("main", contract.Switchover("gw2")),
        contract.ChangeList("blocked", contract.ListChange("add", ["::2"])),
    ]  # fmt: skip
    assert {*map(type, requests)} >= {*get_args(contract.ReadRequest | contract.WriteRequest)}
    for token in ("", "x" * 40, tokens.hash_secret(WRITE_TOKEN)):
        assert codes(guard, token, *requests) == [None] + ["unauthorized"] * 10
    assert codes(guard, READ_TOKEN, *requests) == [None] * 7 + ["forbidden"] * 4
    off = guard_of(paths, operations, enabled=False)
    assert codes(off, WRITE_TOKEN, *requests) == [None] + ["unauthorized"] * 10
    assert operations.changes == []
    assert codes(guard, WRITE_TOKEN, *requests) == [None] * 11
    tokens.local_file(paths).write_text("[{")
    assert codes(guard, WRITE_TOKEN, DRAIN) == ["unavailable"]


def test_no_text_of_a_request_can_be_a_path_or_an_option():
    def texts(kind):
        if isinstance(kind, msgspec.inspect.StrType):
            yield kind
        inner = [field.type for field in getattr(kind, "fields", ()) if field.name != "why"]
        inner += [*getattr(kind, "types", ()), getattr(kind, "type", None)]
        for one in filter(None, [*inner, getattr(kind, "item_type", None)]):
            yield from texts(one)

    found = list(texts(msgspec.inspect.type_info(contract.Request)))
    assert len(found) >= 9
    for kind in found:
        assert kind.max_length
        for text in ("/etc", "-a", "a b", "a\nb"):
            assert not re.search(kind.pattern, text), (kind, text)


def test_a_change_is_audited_before_it_is_made_and_not_made_without_that(paths):
    operations = Operations()
    guard = guard_of(paths, operations)
    assert codes(guard, WRITE_TOKEN, DRAIN) == [None]
    operations.error = RefusedError("no")
    assert codes(guard, WRITE_TOKEN, DRAIN) == ["refused"]
    assert events(paths) == ["requested", "done", "requested", "failed"]
    first = next(audit.read_records(paths))
    assert first.items() >= {"token": "writer", "client": "::1", "why": "a\nb"}.items()
    assert first["operation"] in {route.operation for route in ROUTES}
    assert WRITE_TOKEN not in audit.audit_file(paths).read_text()
    audit.audit_file(paths).unlink()
    audit.audit_file(paths).mkdir()
    assert codes(guard, WRITE_TOKEN, DRAIN) == ["unavailable"]
    assert len(operations.changes) == 2


def test_denials_cannot_flood_the_audit_log(paths):
    codes(guard_of(paths, Operations()), "", *[DRAIN] * 100)
    assert 1 <= events(paths).count("denied") < 20


def test_the_audit_log_is_rotated_and_survives_a_torn_line(paths, monkeypatch):
    audit.record(paths, "first")
    with audit.audit_file(paths).open("a") as file:
        file.write('{"time": "20')
    monkeypatch.setattr(audit, "FILE_BYTES_MAX", 100)
    for event in ("second", "third"):
        audit.record(paths, event)
    assert events(paths) == ["first", "second", "third"]
    audit.record(paths, "fourth")
    assert events(paths) == ["third", "fourth"]


def test_waiting_changes_are_limited_and_do_not_delay_reads(paths):
    async def scenario():
        operations = Operations()
        operations.may_finish.clear()
        guard, caller = guard_of(paths, operations), Caller("::1", WRITE_TOKEN)
        calls = [guard.answer(Call(1, caller, DRAIN)) for _ in range(WAITING_MAX + 1)]
        *waiting, last = map(asyncio.create_task, calls)
        assert (await last).code == "rate_limited"
        assert (await guard.answer(Call(1, caller, contract.Read("status")))).code is None
        operations.may_finish.set()
        assert {reply.code for reply in await asyncio.gather(*waiting)} == {None}

    asyncio.run(scenario())


def test_a_bug_in_an_operation_does_not_end_hafwd(paths):
    operations = Operations()
    del operations.backend.answers["health"]
    assert codes(guard_of(paths, operations), "", contract.Health()) == ["internal"]


@pytest.mark.parametrize(
    ("entries", "client", "code"),
    [
        (["192.0.2.0/24"], "192.0.2.10", "refused"),
        (["203.0.113.1", "2001:db8::1-2001:db8::9"], "2001:db8::5", "refused"),
        (["192.0.2.300"], "", "invalid"),
        (["192.0.2.0/29"], "192.0.2.10", None),
        (["127.0.0.0/8"], "127.0.0.1", None),
    ],
)
def test_a_client_cannot_block_itself(entries, client, code):
    found = None
    try:
        web_requests._check_entries(entries, client)
    except ApiError as error:
        found = error.code
    assert found == code


@pytest.mark.parametrize(
    ("client", "except_local", "refused"),
    [("192.0.2.10", True, False), ("2001:db8:1::10", True, False), ("192.0.2.10", False, True),
     ("198.18.0.1", True, True)],
)  # fmt: skip
def test_a_local_client_may_load_a_feed_with_except_local(
    client, except_local, refused, monkeypatch
):
    monkeypatch.setattr(web_requests, "read_local_routes", list)
    operations = SimpleNamespace(
        _config=load_cluster(ROOT / "hafw/lab/cluster.yaml"),
        _sets_of=lambda _: web_requests.BLOCKED,
        _workers=SimpleNamespace(
            carry_out=AsyncMock(
                return_value=b'{"changed":true,"dry_run":false,"effects":[],"warnings":[]}'
            )
        ),
    )
    entries = ["192.0.2.0/24", "2001:db8::/32", "198.18.0.0/15"]
    change = contract.ListChange(action="add", entries=entries, except_local=except_local)
    with suppress(ApiError):
        asyncio.run(
            web_requests.WebOperations._change_list(operations, "blocked", change, client, "")
        )
    assert operations._workers.carry_out.called != refused


# ---- the process --------------------------------------------------------------------------------


class Web:
    """The component `WebDaemon`, whose sockets have ephemeral ports."""

    def __init__(self, paths, monkeypatch, program=WITHOUT_LATER_IMPORTS, *, api=True):
        self.paths, self.ports, self.log, self.taken = paths, {}, CapturingLogger(), set()
        monkeypatch.setattr(web, "open_listener", self._open)
        monkeypatch.setattr(web, "COMMAND", (sys.executable, "-c", program))
        monkeypatch.setattr(web, "RESTART_S", 0.05)
        sections = {
            "api": ApiConfig(enabled=api, listen=("127.0.0.1",)),
            "metrics": MetricsConfig(listen=("127.0.0.1",)),
        }
        self.operations = Operations()
        guard = guard_of(paths, self.operations, enabled=api)
        self.daemon = WebDaemon(CONFIG.model_copy(update=sections), paths, guard.answer, self.log)

    def _open(self, address, port):
        if port in self.taken:
            raise OSError(98, "taken")
        listener = open_listener(address, 0)
        self.ports[port] = listener.getsockname()[1]
        return listener

    @asynccontextmanager
    async def running(self):
        task = asyncio.create_task(self.daemon.run())
        try:
            await until(lambda: 7414 in self.ports)
            yield self
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
            self.daemon.close()
            sys.stderr.write(f"{self.log.calls}\n")  # pytest shows it if the test fails.

    @property
    def pids(self):
        return [call.kwargs["pid"] for call in self.log.calls if call.args == ("child_started",)]

    @property
    def codes(self):
        return [condition.code for condition in self.daemon.conditions()]

    async def http(self, path):
        connection = HTTPConnection("127.0.0.1", self.ports[7414], timeout=120)
        return await asyncio.to_thread(fetch, connection, path)

    def connect(self, trusted=None):
        context = ssl.create_default_context(cafile=trusted or certificate_file(self.paths))
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return HTTPSConnection("127.0.0.1", self.ports[7417], timeout=120, context=context)

    async def https(self, *arguments, trusted=None):
        return await asyncio.to_thread(fetch, self.connect(trusted), *arguments)


async def until(condition):
    async with asyncio.timeout(120):
        while not condition():
            await asyncio.sleep(0.02)


def test_without_the_api_the_first_client_starts_the_daemon_and_a_crash_is_reported(
    paths, monkeypatch
):
    async def scenario():
        async with Web(paths, monkeypatch, api=False).running() as node:
            assert (node.pids, list(node.ports)) == ([], [7414])
            assert (await node.http("/metrics")).body == b"hafw_fit 1\n"
            assert node.codes == []
            os.kill(node.pids[0], signal.SIGKILL)
            await until(lambda: node.codes == ["webd_crashed"])
            assert (await node.http("/health")).status == 200
        assert not Path(f"/proc/{node.pids[1]}").exists()
        assert not certificate_file(paths).exists()

    asyncio.run(scenario())


@pytest.mark.system
def test_a_daemon_that_hangs_is_replaced_and_an_idle_one_is_not(paths, monkeypatch):
    program = f"import hafw.node.web.contract as c; c.KEEPALIVE_S = 0.05\n{WITHOUT_LATER_IMPORTS}"

    async def scenario():
        async with Web(paths, monkeypatch, program, api=False).running() as node:
            assert (await node.http("/health")).status == 200
            with monkeypatch.context() as impatient:
                impatient.setattr(web, "SILENT_S", 2.0)
                await node.http("/metrics")  # A call starts the next wait, with the new limit.
                await asyncio.sleep(2.5)
                assert node.codes == []
                os.kill(node.pids[0], signal.SIGSTOP)
                await until(lambda: node.codes == ["webd_crashed"])
            assert (await node.http("/health")).status == 200
            assert len(node.pids) == 2

    asyncio.run(scenario())


@pytest.mark.system
def test_the_api_is_served_over_tls_without_privileges(paths, monkeypatch):
    async def scenario():
        async with Web(paths, monkeypatch).running() as node:
            for route in (at for at in ROUTES if at.method == "GET" and at.operation != "events"):
                path = example_path(route)
                expected = 403 if route.scope == "hosts" else 200
                assert (await node.https(path, READ_TOKEN)).status == expected, path
            for path, status in (("/api/v1/flows?q=tcp+::1", 200), ("/api/v1/lists/%ff", 400)):
                assert (await node.https(path, READ_TOKEN)).status == status
            connection = node.connect()
            headers = {"Authorization": f"Bearer {READ_TOKEN}"}
            await asyncio.to_thread(connection.request, "GET", "/api/v1/events", None, headers)
            stream = await asyncio.to_thread(connection.getresponse)
            assert (await asyncio.to_thread(stream.readline)).startswith(b"data: {")
            drain = "/api/v1/nodes/gw2/drain"
            assert (await node.https(drain, READ_TOKEN, {})).status == 403
            assert (await node.https(drain, WRITE_TOKEN, {"why": "a\nb"})).json["changed"]
            assert node.operations.changes == [(DRAIN, "writer", "127.0.0.1")]
            tokens.write_tokens(paths, [])
            assert (await node.https(drain, WRITE_TOKEN, {})).status == 401
            await asyncio.to_thread(stream.read)
            connection.close()
            [pid] = node.pids
            lines = Path(f"/proc/{pid}/status").read_text().splitlines()
            status = {line.split(":")[0]: set(line.split()[1:]) for line in lines}
            assert status["Uid"] == {str(os.geteuid() or user_of("webd").uid)}
            assert (status["CapPrm"], status["NoNewPrivs"]) == ({"0" * 16}, {"1"})
            assert certificate_file(paths).stat().st_mode & 0o077 == 0
            assert [call for call in node.log.calls if call.method_name != "info"] == []

    asyncio.run(scenario())


@pytest.mark.system
def test_a_bad_certificate_or_a_taken_port_spares_the_metrics_and_is_noticed_when_fixed(
    paths, monkeypatch, tmp_path
):
    async def scenario():
        file, node = certificate_file(paths), Web(paths, monkeypatch)
        file.write_text("nonsense")
        async with node.running():
            assert (node.codes, list(node.ports)) == (["api_failed"], [7414])
            node.taken.add(7417)
            file.unlink()
            await until(lambda: "cannot listen" in str(node.daemon.conditions()))
            node.taken.clear()
            await until(lambda: not node.codes)
            assert (await node.https("/health")).status == 200
            (old := tmp_path / "old.pem").write_bytes(file.read_bytes())
            file.write_text("nonsense")
            await until(lambda: node.codes == ["api_failed"])
            assert (await node.https("/health", trusted=old)).status == 200
            assert (await node.http("/metrics")).status == 200
            started = len(node.pids)
            file.unlink()
            await until(lambda: len(node.pids) > started)
            assert (await node.https("/health")).status == 200
            assert (node.codes, file.read_bytes() == old.read_bytes()) == ([], False)

    asyncio.run(scenario())


@pytest.mark.parametrize(
    "message",
    [
        b"\xff\xff\xff\xff",
        *(
            len(content).to_bytes(4) + content
            for request in (
                {"type": "ConfigRequest", "verb": "apply", "file": "/tmp/policy.yaml"},
                {"type": "ReadList", "name": "../gw1"},
                {"type": "Health", "file": "/etc/hafw/gw1/sync.key"},
            )
            if (
                content := msgspec.msgpack.encode(
                    {"number": 1, "caller": Caller("", WRITE_TOKEN), "request": request}
                )
            )
        ),
    ],
    ids=["too long", "policy", "path", "unknown field"],
)
def test_a_daemon_that_sends_anything_else_is_ended(paths, monkeypatch, message):
    program = f"import os, signal, sys; os.write(int(sys.argv[2]), {message!r}); signal.pause()"

    async def scenario():
        async with Web(paths, monkeypatch, program).running() as node:
            await until(lambda: node.codes == ["webd_crashed"])
            assert not Path(f"/proc/{node.pids[0]}").exists()
            assert node.operations.backend.requests == []

    asyncio.run(scenario())


def test_a_damaged_call_is_decoded_or_raises_what_hafwd_catches():
    rng, valid = random.Random(1), contract.frame(Call(7, Caller("::1", WRITE_TOKEN), DRAIN))[4:]
    for _ in range(5000):
        damaged = bytearray(valid)
        for _ in range(rng.randint(1, 3)):
            damaged[rng.randrange(len(damaged))] = rng.randrange(256)
        with suppress(msgspec.MsgspecError, ValueError, RecursionError):
            msgspec.msgpack.decode(damaged, type=Call)


def test_hafwd_and_hafwctl_do_not_import_the_framework():
    program = "import sys, hafw.node.node, hafw.cli.api; sys.exit('tornado' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize(
    ("valid_days", "days_later", "reported"),
    [(3650, 3619, []), (3650, 3621, [29]), (3650, 3700, [0]), (6, 4, []), (6, 5, [1])],
)
def test_a_certificate_is_reported_before_it_expires(
    paths, monkeypatch, valid_days, days_later, reported
):
    monkeypatch.setattr("hafw.node.web.certificate.VALID_DAYS", valid_days)
    daemon = Web(paths, monkeypatch).daemon
    asyncio.run(daemon._check_certificate())
    later = time.time() + days_later * 86400
    monkeypatch.setattr(web, "time", SimpleNamespace(monotonic=time.monotonic, time=lambda: later))
    assert [condition.fields["count"] for condition in daemon.conditions()] == reported
    monkeypatch.setattr("hafw.node.web.certificate.VALID_DAYS", 5000)
    certificate_file(paths).unlink()
    asyncio.run(daemon._check_certificate())
    assert daemon.conditions() == []
