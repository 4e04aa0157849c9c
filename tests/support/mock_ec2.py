"""A mock of the five EC2 actions that hafw uses, for the VPC of examples/aws.

It listens on loopback only, and enforces the example's IAM policy. As in AWS, each action
has a token bucket, a write takes effect after its answer, and reads show an earlier state. Calls
can also be delayed, refused or held back. The mock does not verify signatures.
"""

import json
import os
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from unittest.mock import patch
from urllib.parse import parse_qsl

EXAMPLE = Path(__file__).resolve().parents[2] / "examples/aws"
INSIDE, EDGE = "rtb-0aaaaaaaaaaaaaaaa", "rtb-0bbbbbbbbbbbbbbbb"
PUBLIC, ALLOCATION = "203.0.113.1", "eipalloc-0cccccccccccccccc"
ENIS = {"gw1": "eni-01111111111111111", "gw2": "eni-02222222222222222"}
ROUTES = ((INSIDE, "0.0.0.0/0"), (INSIDE, "::/0"), (EDGE, "2001:db8:0:80::/64"))
OUTSIDE = "rtb-0dddddddddddddddd"
"""The table of the gateways' subnets. `INSIDE` is the main table."""
KEY = "dummy"
_ARN = "arn:aws:ec2:eu-central-1:111122223333:"
_RESOURCES = {
    "ReplaceRoute": {"route-table": "RouteTableId"},
    "AssociateAddress": {"elastic-ip": "AllocationId", "network-interface": "NetworkInterfaceId"},
}


@contextmanager
def dummy_credentials():
    """Give botocore dummy credentials, and no metadata service, file or proxy of the machine."""
    kept = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("AWS_") and not name.lower().endswith("_proxy")
    }
    kept |= {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": KEY}
    kept |= {"AWS_EC2_METADATA_DISABLED": "true"}
    files = ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "BOTO_CONFIG")
    with patch.dict(os.environ, kept | dict.fromkeys(files, os.devnull), clear=True):
        yield


class ApiError(Exception):
    """An error of the API, with its HTTP status and its code."""


@dataclass
class MockInterface:
    mac: str
    primary: str
    secondary: list[str]
    checks_source: bool = False
    is_in_public_subnet: bool = True


class TokenBuckets:
    """The account's limits from "Request throttling for the Amazon EC2 API"."""

    def __init__(self):
        self._levels = {}

    def admit(self, action, now):
        size, per_s = (50, 5) if action in _RESOURCES else (100, 20)
        tokens, then = self._levels.get(action, (size, now))
        tokens = min(size, tokens + (now - then) * per_s)
        self._levels[action] = (tokens - 1 if tokens >= 1 else tokens, now)
        return tokens >= 1


@dataclass
class Caller:
    """The faults of one node's calls. Its writes wait in `held` while `released` is not set."""

    denied: set[str] = field(default_factory=set)
    is_cut: bool = False
    released: threading.Event = field(default_factory=threading.Event)
    held: int = 0


def xml(value):
    """Render a value as EC2 does: each entry of a list is an ``item``."""
    if isinstance(value, dict):
        return "".join(f"<{k}>{xml(v)}</{k}>" for k, v in value.items() if v is not None)
    if isinstance(value, list):
        return "".join(xml({"item": item}) for item in value)
    return str(value).lower() if isinstance(value, bool) else value


class MockEc2:
    """The state of the VPC. `on_change(target, value)` applies a write to a real network.

    In `state`, a route (table, destination) has its target's ID, and `PUBLIC` has an interface's
    ID and a private address. `lag_s` is the normal value of `effect_s` and `stale_s`.
    """

    def __init__(self, macs, on_change=lambda target, value: None, lag_s=0.0):
        self._lag_s = lag_s
        self._effects = ThreadPoolExecutor(1)
        self._buckets = TokenBuckets()
        self.interfaces = {
            eni: MockInterface(macs[node], f"10.0.{n}.10", [f"10.0.{n}.20"])
            for n, (node, eni) in enumerate(ENIS.items(), 1)
        }
        self.state = dict.fromkeys(ROUTES, "nat-0123") | {PUBLIC: (None, None)}
        self.writes = []
        """The node and the target of each write, in the order in which they took effect."""
        self._history = [(float("-inf"), dict(self.state))]
        self._on_change, self._lock = on_change, threading.RLock()
        self._policy = json.loads((EXAMPLE / "iam-policy.json").read_text())["Statement"]
        self.callers = {}
        self.heal()

    def heal(self):
        """End all faults."""
        self.delay_s = 0.0
        self.effect_s = self._lag_s
        """How long after its answer a write moves the traffic."""
        self.stale_s = self._lag_s
        """How long after its effect a write shows in reads."""
        self.associated = {INSIDE, EDGE}
        self.throttled_writes = 0
        """How many of the next writes are refused."""
        self.mangle = lambda body: body
        earlier, self.callers = self.callers, {node: Caller() for node in ENIS}
        for caller in (*earlier.values(), *self.callers.values()):
            caller.released.set()

    def points_at(self, node):
        return {self.state[PUBLIC][0], *map(self.state.get, ROUTES)} == {ENIS[node]}

    def change(self, target, value):
        with self._lock:
            self._on_change(target, value)
            self.state[target] = value
            self._history.append((time.monotonic(), dict(self.state)))

    @contextmanager
    def listening(self, node, port=0, tls=None):
        """Serve a node's calls on loopback in the current network namespace. Yield the URL."""
        with _Server(("127.0.0.1", port), _Handler) as server:
            if tls:
                server.socket = tls.wrap_socket(server.socket, server_side=True)
            server.ec2, server.node = self, node
            threading.Thread(target=server.serve_forever, args=(0.1,), daemon=True).start()
            try:
                yield f"{'https' if tls else 'http'}://127.0.0.1:{server.server_address[1]}"
            finally:
                server.shutdown()

    def answer(self, node, query):
        """Carry out a call and return its result. Raises ApiError."""
        action, caller = query["Action"], self.callers[node]
        time.sleep(self.delay_s)
        with self._lock:
            if not self._buckets.admit(action, time.monotonic()):
                raise ApiError(503, "RequestLimitExceeded")
        if action in caller.denied or not self._is_allowed(query):
            raise ApiError(403, "UnauthorizedOperation")
        if query.get("DryRun") == "true":
            raise ApiError(412, "DryRunOperation")
        if action not in _RESOURCES:
            return self._describe(query)
        with self._lock:
            if self.throttled_writes:
                self.throttled_writes -= 1
                raise ApiError(503, "RequestLimitExceeded")
            caller.held += not caller.released.is_set()
        caller.released.wait()
        target, value = self._parse_write(query)
        due = time.monotonic() + self.effect_s
        effect = self._effects.submit(self._take_effect, node, target, value, due)
        if not self.effect_s:
            effect.result()
        return {"return": True}

    def _take_effect(self, node, target, value, due):
        time.sleep(max(0.0, due - time.monotonic()))
        with self._lock:
            self.change(target, value)
            self.writes.append((node, target))

    def _is_allowed(self, query):
        action = query["Action"]
        needed = {f"{_ARN}{kind}/{query[key]}" for kind, key in _RESOURCES.get(action, {}).items()}
        return any(
            at["Resource"] == "*" or (needed and needed <= set(at["Resource"]))
            for at in self._policy
            if f"ec2:{action}" in at["Action"]
        )

    def _parse_write(self, query):
        interface = self.interfaces[eni := query["NetworkInterfaceId"]]
        if query["Action"] == "ReplaceRoute":
            to = query.get("DestinationCidrBlock") or query["DestinationIpv6CidrBlock"]
            route = query["RouteTableId"], to
            if route not in self.state or (":" in to) == ("DestinationCidrBlock" in query):
                raise ApiError(400, "InvalidParameterValue")
            return route, eni
        private = query.get("PrivateIpAddress", interface.primary)
        if private not in (interface.primary, *interface.secondary):
            raise ApiError(400, "InvalidParameterValue")
        if self.state[PUBLIC][0] and query.get("AllowReassociation") != "true":
            raise ApiError(400, "Resource.AlreadyAssociated")
        return PUBLIC, (eni, private)

    def _describe(self, query):
        then = time.monotonic() - self.stale_s
        state = next(state for at, state in reversed(self._history) if at <= then)
        values = [value for key, value in query.items() if key.startswith("Filter.1.Value.")]
        eni, private = state[PUBLIC]
        match query["Action"], query["Filter.1.Name"]:
            case "DescribeAddresses", "public-ip":
                address = {"publicIp": PUBLIC, "allocationId": ALLOCATION}
                address |= {"networkInterfaceId": eni, "privateIpAddress": private}
                return {"addressesSet": [address] if PUBLIC in values else []}
            case "DescribeRouteTables", "route-table-id":
                names = [name for name in (INSIDE, EDGE) if name in values]
                return {"routeTableSet": [_table(name, state, self.associated) for name in names]}
            case "DescribeRouteTables", "association.main":
                return {"routeTableSet": [_table(INSIDE, state, self.associated)]}
            case "DescribeRouteTables", "association.subnet-id":
                interface = self.interfaces[values[0].replace("subnet", "eni")]
                routes = {(OUTSIDE, to): "igw-0123" for to in ("0.0.0.0/0", "::/0")}
                table = _table(OUTSIDE, routes, {OUTSIDE})
                return {"routeTableSet": [table] if interface.is_in_public_subnet else []}
            case "DescribeNetworkInterfaces", "mac-address":
                found = [(name, at) for name, at in self.interfaces.items() if at.mac in values]
                return {"networkInterfaceSet": [_interface(*at, private) for at in found]}
        raise ApiError(400, "InvalidParameterValue")


def _table(table, state, associated):
    keys = {"eni": "networkInterfaceId", "nat": "natGatewayId", "igw": "gatewayId"}
    routes = [
        {
            "destinationIpv6CidrBlock" if ":" in route[1] else "destinationCidrBlock": route[1],
            keys[target[:3]]: target,
            "origin": "CreateRoute",
        }
        for route, target in state.items()
        if route[0] == table
    ]
    others = [
        {"destinationCidrBlock": "10.0.0.0/16", "gatewayId": "local"},
        {"destinationPrefixListId": "pl-0123", "gatewayId": "vpce-0123"},
        {
            "destinationCidrBlock": "0.0.0.0/0",
            "gatewayId": "vgw-0123",
            "origin": "EnableVgwRoutePropagation",
        },
    ]
    associations = [{"associationState": {"state": "associated"}}] if table in associated else []
    return {"routeTableId": table, "routeSet": routes + others, "associationSet": associations}


def _interface(eni, interface, associated):
    return {
        "networkInterfaceId": eni,
        "vpcId": "vpc-0123",
        "subnetId": eni.replace("eni", "subnet"),
        "macAddress": interface.mac,
        "sourceDestCheck": interface.checks_source,
        "privateIpAddressesSet": [
            {
                "privateIpAddress": address,
                "primary": address == interface.primary,
                "association": {"publicIp": PUBLIC} if address == associated else None,
            }
            for address in (interface.primary, *interface.secondary)
        ],
    }


class _Server(ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = 64


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self):
        with suppress(ConnectionError, ssl.SSLError):
            super().handle()

    def do_POST(self):
        ec2, node, length = self.server.ec2, self.server.node, int(self.headers["Content-Length"])
        body = self.rfile.read(length)
        if len(body) < length or ec2.callers[node].is_cut:
            self.close_connection = True
            return
        query = dict(parse_qsl(body.decode()))
        try:
            if f"Credential={KEY}/" not in self.headers.get("Authorization", ""):
                raise ApiError(401, "AuthFailure")
            status, answer = 200, {f"{query['Action']}Response": ec2.answer(node, query)}
        except ApiError as error:
            status, code = error.args
            answer = {"Response": {"Errors": {"Error": {"Code": code, "Message": "refused"}}}}
        content = ec2.mangle(xml(answer).encode())
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)
