"""Test the ordering of hafw's systemd units among Debian's. `make vm-test` boots them."""

from collections import defaultdict
from graphlib import TopologicalSorter
from itertools import pairwise
from pathlib import Path

import pytest

from hafw.base.paths import NodePaths
from hafw.ledger.files import CLUSTER

DEBIAN = Path(__file__).resolve().parents[2] / "debian"
SYSTEM = [
    "systemd-sysctl.service sysinit.target basic.target multi-user.target",
    "local-fs.target sysinit.target",
    "nftables.service network-pre.target networking.service network.target",
    "network-pre.target systemd-networkd.service network.target network-online.target",
    "systemd-networkd.service cloud-init.service sysinit.target",
    "networking.service cloud-init.service",
]
"""Chains of units in the order of their start, on a machine with cloud-init."""


def settings(unit):
    found = defaultdict(list)
    for line in (DEBIAN / unit).read_text().splitlines():
        key, _, value = line.partition("=")
        found[key] += value.split()
    return found


def predecessors():
    """Return for each unit all units that start before it. Raises CycleError."""
    direct = defaultdict(set)
    for chain in SYSTEM:
        for earlier, later in pairwise(chain.split()):
            direct[later].add(earlier)
    for file in DEBIAN.glob("*.service"):
        own = settings(file.name)
        direct[file.name] |= set(own["After"])
        if own["DefaultDependencies"] != ["no"]:
            direct[file.name] |= {"sysinit.target", "basic.target"}
        for later in own["Before"]:
            direct[later].add(file.name)
    found = {}
    for unit in TopologicalSorter(direct).static_order():
        found[unit] = direct[unit].union(*(found[earlier] for earlier in direct[unit]))
    return found


def test_there_is_no_ordering_cycle_with_cloud_init():
    assert predecessors()


def test_hafwd_stops_before_the_network_is_taken_down():
    """systemd stops units in the reverse order of their start."""
    assert {"networking.service", "systemd-networkd.service"} <= predecessors()["hafwd.service"]


def test_the_boot_guard_starts_before_the_network_and_after_the_sysctls():
    assert "hafw-boot.service" in settings("hafwd.service")["Wants"]
    assert "network-pre.target" in settings("hafw-boot.service")["Wants"]
    order = predecessors()
    assert "systemd-sysctl.service" in order["hafw-boot.service"]
    # The guard's command uses basic.target to recognize a boot.
    for unit in ("networking.service", "systemd-networkd.service", "basic.target"):
        assert "hafw-boot.service" in order[unit]


def test_the_guard_outlasts_the_flush_of_nftables_service_at_a_shutdown():
    unit = settings("hafw-boot.service")
    assert (unit["DefaultDependencies"], unit["Conflicts"]) == (["no"], [])
    assert unit["Restart"] == ["always"]


def test_no_other_service_can_stop_hafwd_by_starting():
    assert settings("hafwd.service")["Conflicts"] == []


@pytest.mark.parametrize("unit", ["hafwd.service", "hafw-boot.service"])
def test_either_the_file_or_a_stored_revision_starts_a_node(unit, monkeypatch):
    monkeypatch.delenv("HAFW_LIB_ROOT", raising=False)
    record = str(NodePaths("gw1").revisions / CLUSTER).replace("gw1", "*")
    assert settings(unit)["ConditionPathExists"] == ["|/etc/hafw/cluster.yaml"]
    assert settings(unit)["ConditionPathExistsGlob"] == [f"|{record}"]
