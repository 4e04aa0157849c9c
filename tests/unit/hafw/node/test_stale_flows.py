"""Test which flows are deleted when an address or an uplink is gone, and when."""

from ipaddress import ip_address

import pytest

from hafw.base.flow import AF_INET, IPPROTO_UDP, FlowEntry, FlowKey, Tuple
from hafw.base.paths import NodePaths
from hafw.config.document import parse_document, validate
from hafw.config.model import ClusterConfig
from hafw.features.uplinks.flow_cleanup import VipHistory
from hafw.features.uplinks.stale_flows import Losses, Tenure, UplinkState
from tests.support.nat_cases import cluster_text

PHONE, SERVER, OLD, NEW = (ip_address(f"198.51.100.{host}").packed for host in (5, 6, 254, 253))
NONE = frozenset[bytes]()
UP = UplinkState(True, frozenset([NEW]), 3)
DOWN = UplinkState(False, frozenset([OLD]), 3)


def entry(orig, reply, uplink=0):
    tuples = [Tuple(AF_INET, IPPROTO_UDP, src, dst, 5060, 5060) for src, dst in (orig, reply)]
    return FlowEntry(FlowKey(0, tuples[0]), tuples[1], 0, mark=uplink << 8 | 5)


FLOWS = {
    "old": entry((PHONE, SERVER), (SERVER, OLD), 1),
    "unmarked": entry((PHONE, SERVER), (SERVER, OLD)),
    "new": entry((PHONE, SERVER), (SERVER, NEW), 2),
    "routed": entry((PHONE, SERVER), (SERVER, PHONE), 1),
    "inbound": entry((SERVER, OLD), (PHONE, SERVER), 1),
}


@pytest.mark.parametrize(
    ("losses", "stale"),
    [
        (Losses(), ""),
        (Losses(removed_vips=DOWN.vips), "old unmarked inbound"),
        (Losses(leased=UP.vips), "old unmarked"),
        (Losses(failed_uplinks=frozenset([1]), failed_vips=DOWN.vips), "old unmarked routed"),
    ],
)
def test_a_loss_affects_only_its_flows(losses, stale):
    assert [name for name in FLOWS if losses.affect(FLOWS[name], [(NEW, NEW)])] == stale.split()


def test_nothing_is_lost_while_the_only_device_has_no_address():
    tenure = Tenure(1, dial_s=10)
    for now in (0, 1000):
        assert tenure.losses({"ppp0": NONE}, {}, now=now) == Losses()
    assert tenure.losses({"ppp0": UP.vips}, {}, now=1001) == Losses(leased=UP.vips)


def test_a_second_device_gets_time_to_dial():
    tenure = Tenure(1, dial_s=10)
    leases = {"ppp0": UP.vips, "ppp1": NONE}
    found = [tenure.losses(leases, {}, now=now).leased for now in (50, 59, 60)]
    assert found == [NONE, NONE, UP.vips]


def test_an_uplink_fails_after_an_unbroken_outage_and_only_if_another_works():
    tenure = Tenure(1, dial_s=10)
    for now, state in ((0, DOWN), (2, UP), (3, DOWN), (5, DOWN)):
        assert tenure.losses({}, {1: state, 2: UP}, now=now) == Losses()
    assert tenure.losses({}, {1: DOWN, 2: DOWN}, now=6) == Losses()
    failed = Losses(failed_uplinks=frozenset([1]))
    assert tenure.losses({}, {1: DOWN, 2: UP}, now=7) == failed._replace(failed_vips=DOWN.vips)
    assert tenure.losses({}, {1: DOWN, 2: DOWN._replace(is_up=True)}, now=8) == failed


def test_a_removed_vip_is_remembered_through_a_reboot(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_LIB_ROOT", str(tmp_path))
    paths = NodePaths("gw1")
    old, new = (
        validate(parse_document("c", cluster_text().replace("100.254", vip)), ClusterConfig)
        for vip in ("100.254", "100.253")
    )
    VipHistory(paths, old, old).save()  # There is no directory.
    assert VipHistory(paths, new, old).removed(1) == {OLD}
    paths.lib.mkdir()
    (paths.lib / "vips.json").write_text("{")
    VipHistory(paths, old, old).save()
    history = VipHistory(paths, new, new)
    assert history.removed(1) == {OLD}
    history.forget(1)
    history.save()
    assert not VipHistory(paths, new, new).removed(1)
