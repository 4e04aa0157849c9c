"""Test rules, NAT, marks and policy tests with MACs, with real packets in a gateway's sandbox."""

from contextlib import contextmanager
from ipaddress import ip_address

import pytest

from hafw.base.flow import AF_INET, AF_INET6, IPPROTO_TCP, Tuple
from hafw.config.load import load_cluster
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.reader import load_policy
from hafw.policy.testing.network import described_sandbox, route_remote_addresses
from hafw.policy.trace.follow import trace_packet
from hafw.policy.trace.packets import build
from hafw.policy.trace.sandbox import SELF
from tests.support.paths import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.quick]
CLUSTER = ROOT / "examples/site/cluster.yaml"
ZONES = "zones: {lan: [lan], guest: [guest], dmz: [dmz], wan: [wan], vpn: [branch]}\n"
PRINTER = "02:ab:00:00:00:09"
OTHER = "02:ab:00:00:00:0a"
OUT = "{from: lan, to: wan, action: accept}"
REJECT = f"{{from: lan, to: wan, source: {PRINTER}, action: reject}}"


@pytest.fixture
def file(tmp_path):
    def write(text):
        (tmp_path / "policy.yaml").write_text(ZONES + text)
        return tmp_path / "policy.yaml"

    return write


@contextmanager
def gateway(path):
    cluster = load_cluster(CLUSTER)
    site = GatewayView(load_policy(path), cluster, "gw1")
    with described_sandbox(site, ()) as sandbox:
        route_remote_addresses(site, "wan")
        yield site, sandbox


def trace(path, place, source, destination, mac):
    ends = ip_address(source).packed, ip_address(destination).packed
    packet = Tuple(AF_INET6 if ":" in source else AF_INET, IPPROTO_TCP, *ends, 50000, 443)
    with gateway(path) as (site, sandbox):
        way = (
            SELF if place == SELF else sandbox.ways_on(site.egress_device(place), packet, None)[0]
        )
        return trace_packet(
            sandbox, path, [], way, build(packet), bytes.fromhex(mac.replace(":", ""))
        )


def test_an_excepted_mac_spares_only_that_host_of_an_ethernet_segment(file):
    drop = f"{{from: [any, self], to: wan, except_source: {PRINTER}, action: drop}}"
    path = file(f"rules: [{drop}, {{to: wan, action: accept}}]")
    assert trace(path, "lan", "192.0.2.9", "64.0.0.1", PRINTER).passes
    assert not trace(path, "lan", "192.0.2.9", "64.0.0.1", OTHER).passes
    assert "rules.0" in trace(path, SELF, "198.51.100.1", "64.0.0.1", PRINTER).why


def test_nat_and_marks_choose_by_mac(file):
    path = file(
        f"rules: [{OUT}]\n"
        f"marks: [{{from: lan, source: {PRINTER}, mark: 5}}]\n"
        f"nat:\n  snat: [{{from: lan, to: wan, source: {PRINTER}, address: 203.0.113.9}}]\n"
        f"  redirect: [{{on: lan, source: {OTHER}, ports: 443, to: 198.51.100.10}}]\n"
    )
    printer = trace(path, "lan", "192.0.2.9", "64.0.0.1", PRINTER)
    other = trace(path, "lan", "192.0.2.9", "64.0.0.1", OTHER)
    seen = [
        (t.mark, str(ip_address(t.left.src)), str(ip_address(t.left.dst)))
        for t in (printer, other)
    ]
    assert seen == [(5, "203.0.113.9", "64.0.0.1"), (0, "192.0.2.9", "198.51.100.10")]
