"""Test that a lab renews its lease in native code, and notices faults meanwhile."""

import os
import re
import socket
import time
from pathlib import Path

import pytest

from hafw.base.frames import ETH_RARP, mac_octets, rarp_frame
from hafw.kernel.netns import entered
from hafw.lab.namespaces import namespace_of
from tests.bench.harness import wakeup_count
from tests.support.own_lab import TOLERANT_TIMERS, own_lab
from tests.support.site import Site, dropped_in_switch
from tests.support.time_bounds import assert_lease_kept
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timed, pytest.mark.timeout(600)]
RENEWALS = 20
PATIENCE_S = 60


@pytest.fixture(scope="module")
def lab(lab_alone, tmp_path_factory):
    """Yield a private lab, because the nodes remember flapping paths for minutes."""
    with own_lab(tmp_path_factory.mktemp("lab"), f"lease: {TOLERANT_TIMERS}") as made:
        yield made


def rests(cluster, node):
    """Return True if few of the next renewals come with a heartbeat. The gate must stay open."""

    def counts():
        assert cluster.announces(node)
        status = cluster.leased(node)
        return status.groups[0].renewals, status.counters["heartbeats_sent"]

    renewals, heartbeats = counts()
    wait_for("renewals", lambda: counts()[0] >= renewals + RENEWALS)
    return counts()[1] - heartbeats < RENEWALS / 3


def test_idle_daemons_are_not_polled(lab):
    cluster = Site(lab)
    active = cluster.active()
    per_second_max = {"loop_work_passes": 8, "loop_full_turns": 22, "raftd": 45}
    lowest = dict.fromkeys(per_second_max, float("inf"))

    def counts():
        raftd = sum(wakeup_count(lab.pids(node)["raftd"]) for node in lab.config.nodes)
        return cluster.syncd(active).counters | {"raftd": raftd}

    def is_cheap():
        began = time.monotonic()
        before = counts()
        time.sleep(2)
        after = counts()
        for name, rate in lowest.items():
            lowest[name] = min(rate, (after[name] - before[name]) / (time.monotonic() - began))
        return all(lowest[name] <= limit for name, limit in per_second_max.items())

    wait_for("each rate has been within its limit", is_cheap, PATIENCE_S)


def test_a_resting_holder_sends_from_the_virtual_mac_between_its_announcements(lab):
    cluster = Site(lab)
    wait_for("the rest", lambda: rests(cluster, cluster.active()), PATIENCE_S)
    group = lab.config.groups["main"]
    refresh = rarp_frame(mac_octets(group.virtual_mac))
    with entered(namespace_of("client")):
        tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_RARP))
    tap.settimeout(PATIENCE_S)
    frames = []

    def is_refreshed():
        frames.append(tap.recv(100))
        return frames.count(refresh) >= 8

    with tap:  # Only the burst after a takeover, which is over, has so many announcements.
        wait_for("eight refreshes", is_refreshed, 15)


@pytest.mark.parametrize("cut", [["sync0"], ["sync0", "sync1"], ["wan"]], ids="-".join)
def test_a_silent_path_ends_the_rest_and_not_the_lease(lab, cut):
    cluster = Site(lab)
    active = cluster.active()
    node, epoch = lab.config.nodes[active], cluster.epoch(active)
    addresses = {name: link.address for name, link in node.links.items()}
    addresses["wan"] = node.segments["wan"].ipv4
    networks = ", ".join(str(addresses[name].network) for name in cut)

    def silent():
        return {
            at.name for peer in cluster.leased(active).peers for at in peer.links if not at.alive
        }

    wait_for("the rest", lambda: rests(cluster, active), PATIENCE_S)
    wait_for("every path is alive", lambda: not silent())
    with dropped_in_switch(f"ip saddr {{ {networks} }} udp dport {lab.config.lease.port}"):
        wait_for("the silent paths", lambda: silent() == {*cut})
        assert not rests(cluster, active)
    wait_for("the next rest", lambda: rests(cluster, active), PATIENCE_S)
    assert_lease_kept(cluster.epoch(active) == epoch)


def test_leased_shares_pages_with_its_helper_and_takes_over_without_the_disk(lab):
    cluster = Site(lab)
    backup = cluster.backup()
    process = Path(f"/proc/{lab.pids(backup)['leased']}")

    def major_faults():
        return int((process / "stat").read_text().split()[11])

    def libraries():
        """Return the mapped files, after checking that each is locked and wholly resident."""
        mapping = r"(?ms)^\S+ r..p \S+ \S+ \d+ +(/[^\n]+)\nSize: +(\d+).*?^Rss: +(\d+)"
        found = re.findall(mapping + r".*?^VmFlags:([^\n]+)", (process / "smaps").read_text())
        assert found
        for name, size, resident, flags in found:
            assert resident == size, name
            assert "lo" in flags.split(), name
        return {Path(name) for name, *_ in found}

    kib = dict(re.findall(r"(\w+): +(\d+) kB", (process / "smaps_rollup").read_text()))
    assert int(kib["Pss_Anon"]) < 0.9 * int(kib["Anonymous"])
    for library in filter(Path.exists, libraries()):
        with library.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    before = major_faults()
    lab.silence(cluster.active())
    try:
        wait_for("the takeover", lambda: cluster.announces(backup), PATIENCE_S)
        assert major_faults() == before
        libraries()
    finally:
        lab.heal_all()
