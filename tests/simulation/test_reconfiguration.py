"""A cluster takes another cluster.yaml node by node, and no group moves without a reason.

The cores are real, and so is the derivation of their parameters from the files. The lease
simulation has the changes in combination with faults.
"""

from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

from cluster.lease.events import (
    Announce,
    LeaseParams,
    MoveRequested,
    OwnFaults,
    Reconfigured,
    ReplyMove,
)
from cluster.leased.meters import FirstCopy, LinkMeter
from cluster.leased.status import leased_status
from hafw.base.conditions import checks, fitness, self_test
from hafw.base.ipc.messages import Fault, LoopDelay, MoveRequest
from hafw.config.load import parse_cluster
from tests.simulation.lease_node import (
    GROUP,
    HEARTBEAT_NS,
    LEASE_NS,
    RESTART_WAIT_NS,
    SECOND_GROUP,
    SETTLE_NS,
    File,
)
from tests.simulation.lease_schedule import DAMPING
from tests.simulation.lease_world import World
from tests.support.lease_fixture import MS, Bench, done, holder

NAMES = {1: "gw1", 2: "gw2", 9: "wit"}
GATEWAY = """
  gw{0}:
    id: {0}
    links: {{sync0: {{device: sync0, address: 203.0.113.{0}/25}}}}
    segments:
      lan: {{device: lan0, addresses: [10.0.1.{0}/24]}}
      wan: {{device: wan0, addresses: [10.0.2.{0}/24]}}
      dmz: {{device: dmz0, addresses: [10.0.3.{0}/24]}}"""
LAN, WAN, DMZ = "lan: [10.0.1.254]", "wan: [10.0.2.254]", "dmz: [10.0.3.254]"
SECOND = "second: {index: 2, vrid: 2, order: [gw2, gw1], vips: {lan: [10.0.1.253]}}"


def config(*vips, keys="", order="gw1, gw2", groups="", top=""):
    text = f"""
name: files
nodes:{GATEWAY.format(1)}{GATEWAY.format(2)}
  wit: {{id: 9, role: witness, links: {{sync0: {{device: sync0, address: 203.0.113.9/25}}}}}}
groups:
  main: {{index: 1, vrid: 1, order: [{order}], vips: {{{", ".join(vips)}}}, {keys}}}
  {groups}
{top}"""
    return parse_cluster(Path("cluster.yaml"), text)


def file_of(cluster, node_id):
    params = LeaseParams.from_config(cluster, NAMES[node_id])
    groups = (replace(group, upstream_ns=3 * HEARTBEAT_NS) for group in params.groups)
    return File(tuple(groups), params.files_digest)


FIRST = config(LAN, WAN)


class Site(World):
    """Two gateways and a witness that run `FIRST`, with gateway 1 ACTIVE."""

    def __init__(self):
        super().__init__(Random(1), gateways=(1, 2), witnesses=(9,), groups=2)
        self.damping = replace(DAMPING, losses=1, quiet_ns=10**12, quiet_ns_max=10**12)
        for node in self.nodes.values():
            node.file = file_of(FIRST, node.id)
            self.start(node)
        self.wait(RESTART_WAIT_NS + 2 * LEASE_NS)
        assert self.holders() == [1]

    def wait(self, for_ns):
        self.run(self.now + for_ns)

    def take(self, cluster, *nodes, gap_ns=LEASE_NS):
        for node in nodes:
            self.reconfigure(self.nodes[node], file_of(cluster, node))
            self.wait(gap_ns)

    def unplug(self, segment, *nodes):
        for node in (self.nodes[at] for at in nodes):
            self.carrier(node, node.segments_down | {segment})
            self.wait(HEARTBEAT_NS)

    def holders(self, group=GROUP):
        """Return the node of each epoch under which the group's gate has opened."""
        return [node for _, node, _ in self.lanes[group].takeovers]

    def damped(self):
        return sum(node.core.view.counters["nodes_damped"] for node in self.nodes.values())


@pytest.fixture
def site():
    return Site()


ORDERS = pytest.mark.parametrize("nodes", [(1, 2, 9), (9, 2, 1)])


@ORDERS
def test_a_new_segment_that_is_dead_everywhere_moves_and_damps_nothing(site, nodes):
    site.unplug("dmz", 1, 2)
    site.take(config(LAN, WAN, DMZ), *nodes, gap_ns=2 * SETTLE_NS)
    site.wait(SETTLE_NS)
    assert site.nodes[1].core.view.fitness.carrier(GROUP), "it counts by now"
    assert (site.holders(), site.damped()) == ([1], 0)


def test_a_new_segment_that_stays_dead_on_the_holder_alone_moves_the_group_later(site):
    site.unplug("dmz", 1)
    site.take(config(LAN, WAN, DMZ), 1, 9, 2)
    assert site.holders() == [1]
    site.wait(2 * SETTLE_NS)
    assert site.holders() == [1, 2]


def test_a_peer_that_keeps_its_file_hides_no_fault_of_a_segment_with_a_new_vip(site):
    site.take(config(LAN, "wan: [10.0.2.254, 10.0.2.253]"), 1, gap_ns=2 * SETTLE_NS)
    down = OwnFaults(unfit=((GROUP, fitness.VMAC_DOWN(interface="hv1-wan")),))
    site.nodes[1].inbox.append(down)
    site.wait(LEASE_NS)
    assert site.holders() == [1, 2]


@ORDERS
@pytest.mark.parametrize("gap_ns", [LEASE_NS, SETTLE_NS // 2 + 1, 2 * SETTLE_NS])
def test_a_shared_fault_of_a_segment_with_a_new_vip_moves_nothing(site, nodes, gap_ns):
    down = OwnFaults(unfit=((GROUP, fitness.VMAC_DOWN(interface="hv1-wan")),))
    for node in (2, 1):
        site.nodes[node].inbox.append(down)
        site.wait(LEASE_NS)
    for node in (site.nodes[at] for at in nodes):
        file = file_of(config(LAN, "wan: [10.0.2.254, 10.0.2.253]"), node.id)
        faults = down if node.gateway else OwnFaults()
        node.inbox.append(Reconfigured(file.groups, site.damping, file.digest, faults))
        site.wait(gap_ns)
    site.wait(2 * SETTLE_NS)
    assert site.holders() == [1]


@pytest.mark.parametrize("nodes", [(1,), (2,), (1, 2, 9)])
def test_a_cable_of_an_old_segment_moves_the_group_at_once(site, nodes):
    site.unplug("dmz", 1, 2)
    site.take(config(LAN, "wan: [10.0.2.254, 10.0.2.253]", DMZ), *nodes, gap_ns=HEARTBEAT_NS)
    site.unplug("wan", 1)
    site.wait(LEASE_NS)
    assert site.holders() == [1, 2]


@ORDERS
@pytest.mark.parametrize(
    "cluster",
    [
        config(LAN),
        config(LAN, WAN, keys="optional_segments: [wan]"),
        config(LAN, WAN, keys="segment_weights: {wan: 500}"),
        config(LAN, WAN, keys="segment_weights: {wan: 5}"),
    ],
    ids=["removed", "optional", "heavier", "lighter"],
)
def test_a_shared_fault_moves_nothing_while_the_files_weigh_it_differently(site, cluster, nodes):
    site.unplug("wan", 2, 1)
    damped = site.damped()
    site.take(cluster, *nodes)
    site.wait(2 * SETTLE_NS)
    assert (site.holders(), site.damped()) == ([1], damped)


@ORDERS
def test_own_mac_moves_nothing_although_it_ends_a_refusal_on_one_gateway_first(site, nodes):
    why = self_test.MAC_REFUSED(segment="lan", group="main", mac="00:00:5e:00:01:01")
    settle_ms = LEASE_NS // MS
    refusal = Fault(GROUP, why.code, why, segment="lan", soft=True, settle_ms=settle_ms)
    for node in (2, 1):
        site.report(site.nodes[node], [refusal])
        site.wait(2 * LEASE_NS)
    for node in nodes:
        site.take(config(LAN, WAN, keys="own_mac: [lan]"), node, gap_ns=HEARTBEAT_NS)
        site.report(site.nodes[node], [])
        site.wait(SETTLE_NS // 2)
    site.wait(2 * SETTLE_NS)
    assert site.holders() == [1]


def test_a_new_check_that_fails_everywhere_moves_nothing(site):
    cluster = config(
        LAN, WAN, keys="upstream: {wan: {address: 10.0.2.9}}",
        top="checks: {web: {tcp: {address: 10.0.2.9, port: 80}}}",
    )  # fmt: skip
    failing = Fault(GROUP, "check:web", checks.CHECK_FAILS(check="web", reason=""), 100, soft=True)
    for node in (site.nodes[1], site.nodes[2]):
        site.take(cluster, node.id)
        site.upstream(node, frozenset({(GROUP, "wan")}))
        site.report(node, [failing])
        site.wait(2 * SETTLE_NS)
    assert len(site.nodes[1].core.view.fitness.weighed[GROUP]) == 2
    assert site.holders() == [1]


def test_a_group_comes_and_goes_three_times_beside_an_untouched_one(site):
    for turn in range(1, 4):
        site.take(config(LAN, WAN, groups=SECOND), 2, 9, 1)
        assert site.holders(SECOND_GROUP) == [2] * turn
        site.take(FIRST, 2, gap_ns=0)
        assert not site.accepts(site.nodes[2], SECOND_GROUP)
        site.take(FIRST, 1, 9, gap_ns=0)
    assert site.holders() == [1]
    assert site.lanes[SECOND_GROUP].takeovers[0][2] > site.lanes[GROUP].top_epoch
    assert not any(node.core.view.counters["leases_lost"] for node in site.nodes.values())


def test_a_holder_that_is_no_longer_a_candidate_gives_the_group_up_and_may_return(site):
    site.take(config(LAN, WAN, order="gw2"), 1, gap_ns=2 * HEARTBEAT_NS)
    assert site.holders() == [1, 2]
    site.take(FIRST, 1)
    site.power_cut(site.nodes[2])
    site.wait(2 * LEASE_NS)
    assert site.holders() == [1, 2, 1]


def test_a_new_order_moves_nothing_but_decides_who_takes_a_free_group(site):
    site.take(config(LAN, WAN, order="gw2, gw1"), 1, 2, 9)
    assert site.holders() == [1]
    site.take(config(LAN, WAN, order="gw2"), 1, gap_ns=0)
    site.take(config(LAN, WAN, order="gw2, gw1"), 1)
    assert site.holders() == [1, 2]


def test_a_path_that_the_peer_may_have_removed_is_not_reported_for_a_while(site):
    node, meter = site.nodes[1], LinkMeter([("lan", [2]), ("wan", [2]), ("dmz", [2])])
    meter.first(FirstCopy(2, node.local(site.now) - 2 * LEASE_NS, None), "dmz")
    meter.first(FirstCopy(2, node.local(site.now), None), "wan")

    def silent():
        status = leased_status(
            node.core, now_ns=node.local(site.now), pid=1, realtime=True,
            delay=LoopDelay(0.0, 0.0, 0.0), links=meter, gate=None,
        )  # fmt: skip
        return [path.name for path in status.peers[0].links if not path.alive]

    site.take(config(LAN, WAN, top="quiet_segments: [wan]"), 2, gap_ns=2 * LEASE_NS)
    assert silent() == ["lan", "dmz"]
    site.wait(SETTLE_NS)
    assert silent() == ["lan", "wan", "dmz"]


def reconfigured(cluster, faults=None):
    file = file_of(cluster, 1)
    return Reconfigured(file.groups, None, file.digest, faults or OwnFaults())


def test_new_vips_are_announced_at_once_and_again_when_they_are_in_place():
    bench, _ = holder()
    bench.core.handle(reconfigured(FIRST), now_ns=bench.now)
    assert not done(bench.core.handle(reconfigured(FIRST), now_ns=bench.now), Announce)
    missing = (
        (GROUP, fitness.VIP_MISSING(interface="hv1-wan", address="2001:db8::1/128", more=False)),
        (GROUP, fitness.VMAC_MISSING(interface="hv1-dmz")),
    )
    cluster = config(LAN, 'wan: [10.0.2.254, "2001:db8::1"]', DMZ)
    effects = bench.core.handle(reconfigured(cluster, OwnFaults(unfit=missing)), now_ns=bench.now)
    assert done(effects, Announce)
    assert not bench.core.view.fitness.why_not(GROUP)
    assert done(bench.core.handle(OwnFaults(), now_ns=bench.now), Announce)


def test_a_move_that_waits_for_a_removed_group_is_answered():
    bench = Bench()
    request = MoveRequested("cli", MoveRequest(group=GROUP, target_id=2, wait_s=0.0))
    assert not done(bench.core.handle(request, now_ns=bench.now), ReplyMove)
    effects = bench.core.handle(Reconfigured((), None, 2, OwnFaults()), now_ns=bench.now)
    assert [at.reply.moved for at in done(effects, ReplyMove)] == [False]
    assert not done(bench.pass_time(2000 * MS, bench.calm), ReplyMove)
