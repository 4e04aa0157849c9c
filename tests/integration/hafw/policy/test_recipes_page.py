"""Test the recipes of docs/operating/recipes.md with packets through a real kernel."""

import re

import pytest

from hafw.config.load import load_cluster
from hafw.kernel.clock import system_ms
from hafw.kernel.netns import entered
from hafw.kernel.nft.batch import send_batch
from hafw.lists.list_sources import ListSource
from hafw.lists.refreshes import FetchTask, Validators, unpack_ranges
from hafw.lists.spans import FOREVER, spans_of
from hafw.policy.fetch.feed import Feed
from hafw.policy.sets.kernel_sets import refill
from tests.support.paths import ROOT
from tests.support.policy_namespaces import LAB
from tests.support.tap_routers import Packet, gateway, load

pytestmark = [pytest.mark.integration, pytest.mark.quick]
CLUSTER = load_cluster(LAB / "cluster.yaml")
PAGE = (ROOT / "docs/operating/recipes.md").read_text()
[COUNTRY] = re.findall(r"(?ms)^```\w+\n(.*?)^```", PAGE)
REST_OF_POLICY = """\
  - {to: [any, self], action: accept}
zones: {lan: lan, wan: wan}
nat:
  dnat: [{on: wan, ports: 443, to: [192.0.2.20, "2001:db8:1::20"]}]
"""
LAN = {4: "192.0.2.", 6: "2001:db8:1::"}
WAN = {4: "198.51.100.", 6: "2001:db8:2::"}
VIP = {4: "198.51.100.254", 6: "2001:db8:2::fe"}


@pytest.fixture
def router():
    with gateway(CLUSTER) as running:
        yield running


@pytest.fixture
def apply(router, tmp_path):
    """Return a function that loads a recipe in front of a rule that accepts everything."""

    def load_recipe(recipe):
        file = tmp_path / "policy.yaml"
        file.write_text(recipe + REST_OF_POLICY)
        load(router, CLUSTER, file)

    return load_recipe


def outgoing(family, source_port, host=10):
    return Packet("lan", f"{LAN[family]}{host}", f"{WAN[family]}10", 17, 443, source_port)


@pytest.mark.parametrize(
    ("family", "network", "host"),
    [(4, "198.18.0.0/24", "198.18.0.9"), (6, "2001:db8:66::/48", "2001:db8:66::9")],
)
def test_a_country_is_blocked_only_inbound(router, apply, tmp_path, family, network, host):
    """A file stands in for the download, and the test fills the set in the place of hafwd."""
    apply(COUNTRY)
    targets = (f"{LAN[family]}10", f"{WAN[family]}1", VIP[family])

    def reached(source, port):
        return [bool(router.send(Packet("wan", source, to, 6, 443, port))) for to in targets]

    assert all(reached(host, 2000))
    zone = tmp_path / "xx.zone"
    zone.write_text(f"{network}\n")
    with entered(router.space):
        fetched = Feed(FetchTask(ListSource(60, zone.as_uri()), Validators())).read()
        spans = spans_of(unpack_ranges(fetched)[family], family, (system_ms(), FOREVER))
        send_batch(refill(f"live_country{family}_{family}", spans, system_ms()))
    assert not any(reached(host, 2001))
    assert all(reached(f"{WAN[family]}10", 2002))
    request = outgoing(family, 2003)._replace(destination=host)
    assert router.send(request)
    assert router.send(request._replace(place="wan").back())
