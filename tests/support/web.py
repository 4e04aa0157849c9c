"""Run the applications of hafw-webd on loopback, in a thread, against a stand-in for hafwd."""

import asyncio
import json
import socket
import threading
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPMessage
from typing import NamedTuple

import msgspec

from hafw.node.web import contract
from hafw.node.web.contract import ApiError
from hafw.node.web.server.app import api_application, metrics_application
from hafw.node.web.server.listener import HttpPort
from tests.support.node_facts import document, facts

READ_TOKEN, WRITE_TOKEN, HOSTS_TOKEN, FULL_TOKEN = (letter * 40 for letter in "rwhf")
SEGMENTS = ["lan", "wan"]
REQUIRED_QUERIES = {
    "trace": "?protocol=tcp&src=192.0.2.10&dst=198.51.100.10&dport=443",
    "host_traffic": "?host=printer",
    "revision_diff": "?old=1&new=1",
}
ANSWER_NAMES = {
    contract.Health: "health", contract.Active: "active", contract.ReadList: "entries",
    contract.FindFlows: "flows", contract.ReadTable: "policy", contract.TracePacket: "trace",
    contract.CompareRevisions: "diff", contract.FindHosts: "hosts",
    contract.ReadHostTraffic: "flows", contract.ListVpnUsers: "vpn",
}  # fmt: skip
BODIES = {
    contract.ListChange: {"action": "add", "entries": ["203.0.113.7", "::9"], "timeout_s": 60.0},
    contract.Switchover: {"to": "gw2"},
    contract.StateChange: {},
    contract.DrainChange: {},
    contract.Job: {},
    contract.VpnAdmission: {},
    contract.HostJob: {"host": "printer"},
    contract.Blocking: {"host": "02:00:5e:10:00:02", "timeout_s": 60},
    contract.Naming: {"host": "02:00:5e:10:00:02", "to": "laptop"},
    contract.Reservation: {"host": "printer", "address": "192.0.2.30"},
    None: None,
}
"""A valid body of each type."""


def example_path(route, name="blocked"):
    """Return the path of a valid request for a route."""
    return route.path.replace("{name}", name) + REQUIRED_QUERIES.get(route.operation, "")


def default_answers():
    """Return what a healthy gw1 answers, by the name of each document."""
    counts = {"packets": 12, "bytes": 3400}
    traffic = {"received_bytes": 900, "received_packets": 9, "sent_bytes": 800, "sent_packets": 8}
    ends = {"src": "192.0.2.10", "sport": 40112, "dst": "198.51.100.10", "dport": 443}
    flow = {"group": "main", "owner": "gw1", "protocol": "tcp", "state": "ESTABLISHED", "zone": 0}
    when = "2026-01-02T03:04:05+00:00"
    gateway = {
        "role": "gateway", "links": ["sync0"], "segments": SEGMENTS,
        "interfaces": {"hv1-lan": "lan", "wan0": "wan"},
    }  # fmt: skip
    refused = {
        "time": when, "action": "drop", "rule": "rules.1", "comment": "banned", **ends,
        "in_device": "hv1-lan", "out_device": "wan0", "protocol": "tcp", "icmp_type": None,
        "icmp_code": None, "tcp_flags": ["syn"],
    }  # fmt: skip
    host = {
        "name": "", "macs": ["02:00:5e:10:00:01"], "addresses": ["192.0.2.30"], "reserved": [],
        "segment": "lan", "dhcp_name": "", "lease_ends_s": 1.8e9, "rx_bps": 0, "tx_bps": 0,
        "blocked": False, "ban": None,
    }  # fmt: skip
    flow |= {**counts, "bits_per_s": 2e6, "src_name": None, "dst_name": None}
    return {
        "status": document({"gw1": facts("gw1", active=True)}),
        "topology": {
            "nodes": [
                {"node": "gw1", **gateway},
                {"node": "gw2", **gateway},
                gateway | {"node": "wit", "role": "witness", "segments": [], "interfaces": {}},
            ],
            "groups": [{
                "group": "main", "holder": None, "segments": SEGMENTS,
                "candidates": ["gw1", "gw2"],
            }],
        },
        "history": {"moves": [{
            "when": when, "group": "main", "from": "gw2", "to": "gw1", "epoch": "1.2",
            "planned": False, "why": "gw2 went silent",
        }]},
        "traffic": {
            "node": "gw1", "time_s": 1.5, "conntrack": {"count": 12, "max": 262144},
            "segments": [{"segment": name, **traffic} for name in SEGMENTS],
        },
        "rules": {
            "node": "gw1", "age_s": 0.4, "left_out": 0,
            "rules": [{"section": "rules", "rule": "web", **counts}],
            "counters": [{"table": "hafw_policy", "counter": "invalid", **counts}],
        },
        "flows": {
            "node": "gw1", "truncated": False, "warnings": [],
            "flows": [flow | ends | {f"nat_{key}": value for key, value in ends.items()}],
        },
        "lists": {"version": "1", "lists": [{"list": "blocked4", "entries": 1, "in_use": True}]},
        "entries": {
            "list": "blocked4", "truncated": False,
            "entries": [{"entry": "203.0.113.0/24", "left_s": None}],
        },
        "revisions": {"revisions": [{
            "revision": 1, "generation": 1, "state": "in force", "when": when, "by": "root@gw1",
            "hash": "c0ffee" * 8, "rules": 31, "file": "/etc/hafw/policy.yaml",
            "changes": ["policy"], "comment": "open the web server",
        }]},
        "policy": {"node": "gw1", "total": 1, "matching": 1, "rows": [{
            "rule": "rules.0", **counts,
            "settings": {"from": "lan", "to": "wan, dmz", "action": "accept", "comment": "web"},
        }]},
        "refused": {
            "node": "gw1", "since": when, "sampled": False, "packets": [refused],
            "groups": [refused | {"count": 97}],
        },
        "trace": {
            "node": "gw1", "verdict": "forwarded", "why": "rules.0 accepts it", "protocol": "tcp",
            "in_device": "hv1-lan", "out_device": "wan0", "group": "main", "owner": "gw1", **ends,
            **{f"nat_{key}": value for key, value in ends.items()}, "notes": [],
            "replies_blocked": False,
            "steps": [{"key": "rules.0", "file": "policy.yaml", "line": 6, "text": "{to: wan}"}],
        },
        "diff": {"old": 1, "new": 2, "files": [{
            "file": "policy.yaml", "truncated": False,
            "lines": [" zones.lan: [lan]", "-clamp_mss: false", "@@", "+clamp_mss: true"],
        }], "warnings": [], "meaning": [{
            "from": "wan", "to": "lan", "services": "tcp 445", "sources": "", "destinations": "",
            "verdict": "accepted", "rule": "rules.4", "certain": True, "times": "",
            "text": "wan to lan, tcp 445, is now accepted (rules.4)",
        }]},
        "hosts": {"total": 2, "matching": 2, "warnings": [], "hosts": [
            host | {"name": "printer", "reserved": ["192.0.2.30"]},
            host | {
                "macs": ["02:00:5e:10:00:02"], "addresses": ["192.0.2.117", "2001:db8:1::117"],
                "dhcp_name": "Annas-Laptop", "rx_bps": 24_000_000, "tx_bps": 600_000,
            },
        ]},
        "vpn": {"has_tunnel": True, "users": [{
            "name": "bob", "addresses": ["10.66.0.2"], "public_key": "b" * 43 + "=",
            "handshake_s": None,
        }]},
        "profile": {"profile": "[Interface]\nPrivateKey = secret\n", "qr": ["110", "011", "101"]},
        "change": {"changed": True, "effects": ["Something changes."], "warnings": []},
        "health": {"node": "gw1", "ok": True},
        "active": {"node": "gw1", "ok": True},
    }  # fmt: skip


class FakeBackend:
    """A stand-in for hafwd. An entry of `answers` may be an ApiError, which is then raised."""

    def __init__(self):
        self.answers = default_answers()
        self.tokens = {
            READ_TOKEN: ["read"], WRITE_TOKEN: ["read", "write"], HOSTS_TOKEN: ["hosts"],
            FULL_TOKEN: ["read", "write", "hosts"],
        }  # fmt: skip
        self.requests = []

    async def call(self, caller, request):
        # hafwd ends a hafw-webd that sends anything invalid.
        call = msgspec.msgpack.encode(contract.Call(0, caller, request))
        msgspec.msgpack.decode(call, type=contract.Call)
        if not isinstance(request, contract.PublicRequest) and caller.token not in self.tokens:
            raise ApiError("unauthorized", "the token is missing or unknown")
        if isinstance(request, contract.Authorize):
            if request.scope not in ("any", *self.tokens[caller.token]):
                raise ApiError("forbidden", "the token lacks the scope")
            return b""
        if isinstance(request, contract.DescribeToken):
            access = {"name": "anna", "scopes": self.tokens[caller.token]}
            return msgspec.json.encode(access | {"node": "gw1", "role": "gateway"})
        self.requests.append(request)
        if isinstance(request, contract.Metrics):
            return b"hafw_fit 1\n"
        if isinstance(request, contract.Change):
            answer = self.answers["change"]
            if not isinstance(answer, ApiError):
                answer = answer | {"dry_run": request.body.dry_run}
                if isinstance(request, contract.AddVpnUser):
                    answer |= self.answers["profile"]
        elif isinstance(request, contract.Read):
            answer = self.answers[request.what]
        else:
            answer = self.answers[ANSWER_NAMES[type(request)]]
        if isinstance(answer, ApiError):
            raise answer
        return msgspec.json.encode(answer)


class Response(NamedTuple):
    status: int
    headers: HTTPMessage
    body: bytes

    @property
    def json(self):
        return json.loads(self.body)


def fetch(connection, path, token=None, body=None, method=None):
    """Make one request and close the connection. With a body, the default method is POST."""
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    content = body if body is None or isinstance(body, bytes) else json.dumps(body)
    with closing(connection):
        connection.request(method or ("GET" if body is None else "POST"), path, content, headers)
        response = connection.getresponse()
        return Response(response.status, response.headers, response.read())


class Server(NamedTuple):
    port: int

    @property
    def url(self):
        return f"http://127.0.0.1:{self.port}"

    def connect(self):
        return HTTPConnection("127.0.0.1", self.port, timeout=60)

    def fetch(self, *arguments, **more):
        return fetch(self.connect(), *arguments, **more)


@contextmanager
def serving(backend, *, is_api=True, **options):
    """Serve the API, or only the metrics, without TLS. `options` go to `api_application`."""
    application = api_application(backend, **options) if is_api else metrics_application(backend)

    async def serve():
        with suppress(asyncio.CancelledError):
            started.set()
            await HttpPort(application, is_api=is_api).run([listener])

    def run():
        with runner:
            runner.run(asyncio.wait([task]))

    started = threading.Event()
    runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        loop = runner.get_loop()
        task = loop.create_task(serve())
        thread = threading.Thread(target=run)
        thread.start()
        started.wait()
        try:
            yield Server(listener.getsockname()[1])
        finally:
            loop.call_soon_threadsafe(task.cancel)
            thread.join()
