"""Test that a balanced cluster never takes its own frames for another router's."""

import subprocess

import pytest

from hafw.lab.config_files import balanced_config_file
from tests.support.commands import hafwctl
from tests.support.conditions import codes
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.long]
CONFLICTS = {"vrid_conflict", "vrid_shared", "virtual_mac_conflict", "vip_conflict"}
TIMERS = "lease: {heartbeat_ms: 100, lease_ms: 1000, announce_interval_s: 0.5}"


def hears_only_itself(cluster):
    node = cluster.active()

    def frames_read():
        return cluster.syncd(node).counters.get("conflict_frames_read", 0)

    for server in ("198.51.100.10", "2001:db8:2::10"):
        assert cluster.execute("client", "ping", "-c1", "-w10", server)[0] == 0
    before = frames_read()
    wait_for("it has judged its mirrored frames", lambda: frames_read() > before + 20, 30)
    assert not CONFLICTS & set(codes(cluster.syncd(node)))


def test_mirrored_frames_a_move_and_a_power_cut_raise_no_conflict(lab_alone, tmp_path):
    file = balanced_config_file(2)
    policy = file.with_name("balanced-policy.yaml").read_text()
    text = file.read_text().replace("balanced-policy.yaml", "policy.yaml")
    with own_lab(tmp_path, TIMERS, policy, text) as lab:
        cluster = Site(lab)
        for port in ("gw1-lan0", "gw1-wan0", "gw2-lan0", "gw2-wan0"):
            words = f"ip -n hafw-sw link set {port} type bridge_slave hairpin on"
            subprocess.run(words.split(), check=True)
        hears_only_itself(cluster)
        first, second = cluster.active(), cluster.backup()
        assert hafwctl("group", "move", "main", second, "--yes", "--wait", "20").returncode == 0
        hears_only_itself(cluster)
        lab.power_off(second)
        wait_for("the failover", lambda: cluster.holders() == [first], 30)
        hears_only_itself(cluster)
