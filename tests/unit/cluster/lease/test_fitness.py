"""Test how the lease core treats a node that cannot forward: as holder, candidate or alone."""

import pytest

from cluster.lease.events import (
    Announce,
    BlockedReported,
    Effect,
    LeaseParams,
    LogEvent,
    MoveRequested,
    OwnFaults,
    ReplyMove,
    RequestPosition,
    SetGate,
    SyncdMessageReceived,
)
from cluster.lease.fitness import MISSING_ROUTE_BEATS, FitnessTracker
from cluster.lease.wire import (
    Beat,
    LeasePrepare,
    LeaseRelease,
)
from hafw.base.conditions import fitness
from hafw.base.conditions.model import UNCLASSIFIED
from hafw.base.ipc.messages import Fault, MoveRequest, Position, PositionReply
from tests.support.lease_fixture import HEARTBEAT, MS, Alone, Bench, T, done, holder, sent
from tests.support.provider_series import LIVE_PROVIDERS

OFF = fitness.FORWARDING_OFF(ipv6=False)
WHY = OFF.text
UNFIT = OwnFaults(unfit=((1, OFF),))
BARE = OwnFaults(unfiltered=True)
STRANDED = OwnFaults(routeless=frozenset({4}))
BOTH = frozenset({4, 6})


def see(bench, faults):
    return bench.core.handle(faults, now_ns=bench.now)


def last_beat(effects):
    return sent(effects, Beat)[-1].groups[0]


@pytest.mark.parametrize("faults", [UNFIT, BARE])
def test_holder_that_cannot_forward_hands_over_at_once_with_its_position(faults):
    bench, epoch = holder()
    effects = see(bench, faults)
    assert done(effects, RequestPosition) == [RequestPosition(1, epoch)]
    here = Position(sender_id=1, session=77, seq=500)
    reply = PositionReply(group=1, epoch=epoch, position=here)
    effects = bench.core.handle(SyncdMessageReceived(reply), now_ns=bench.now)
    assert sent(effects, LeaseRelease) == [LeaseRelease(1, epoch, 2, here)]


def test_what_hafwd_has_found_counts_beside_what_leased_sees():
    bench, epoch = holder()
    event = BlockedReported((Fault(1, "chain", UNCLASSIFIED(text="chain x drops all")),))
    assert done(bench.core.handle(event, now_ns=bench.now), RequestPosition) == [
        RequestPosition(1, epoch)
    ]
    see(bench, UNFIT)
    assert bench.core.view.fitness.all_reasons() == [str(OFF), "chain x drops all"]
    see(bench, OwnFaults())
    assert bench.core.view.fitness.all_reasons() == ["chain x drops all"]
    bench.core.handle(BlockedReported(()), now_ns=bench.now)
    assert bench.core.view.fitness.all_reasons() == []


def test_without_a_policy_nobody_is_told_to_switch_forwarding_on():
    """Without a policy hafwd disables forwarding, and would disable it again at once."""
    bench, _ = holder()
    gone = fitness.VMAC_MISSING(interface="hv1-lan")
    see(bench, OwnFaults(unfit=((1, OFF), (1, gone)), unfiltered=True))
    assert bench.core.view.fitness.conditions() == [fitness.NO_POLICY(), gone]


def test_a_reason_of_another_group_moves_nothing():
    bench, _ = holder()
    assert done(see(bench, OwnFaults(unfit=((2, OFF),))), SetGate) == []


def test_heartbeats_say_why_and_status_says_it_all():
    bench = Bench(2)
    bench.beacon()
    more = OwnFaults(frozenset({"lan"}), unfit=((1, OFF), (1, UNCLASSIFIED(text="another"))))
    said = last_beat(see(bench, UNFIT) + bench.pass_time(HEARTBEAT))
    assert (said.synced, said.carrier, said.reason) == (False, False, WHY)
    see(bench, more)
    carrier = "segment lan: no carrier on lan0"
    assert bench.core.view.fitness.all_reasons() == [carrier, str(OFF), "another"]
    said = last_beat(see(bench, OwnFaults()) + bench.beacon() + bench.pass_time(HEARTBEAT))
    assert (said.synced, said.carrier, said.reason) == (True, True, "")


def test_no_heartbeat_ends_in_the_middle_of_a_command():
    bench = Bench(2)
    bench.beacon()
    drops = fitness.CHAIN_DROPS_FLOWS(chain="inet mine forward")
    bench.core.handle(BlockedReported((Fault(1, drops.code, drops),)), now_ns=bench.now)
    assert bench.core.view.fitness.why_not(1) == "chain inet mine forward drops all new flows"
    assert bench.core.view.fitness.conditions() == [drops]


def test_a_planned_move_to_it_is_refused_at_once_with_the_reason():
    bench, _ = holder()
    bench.beat(2, synced=False, carrier=False, reason=WHY)
    request = MoveRequest(group=1, target_id=2, wait_s=60)
    effects = bench.core.handle(MoveRequested("cli", request), now_ns=bench.now)
    [reply] = done(effects, ReplyMove)
    assert reply.reply.reason == f"node 2 cannot forward: {WHY}"


def test_a_reason_that_all_share_moves_nothing_and_somebody_carries_on():
    bench, epoch = holder()
    bench.beat(2, synced=False, carrier=False, reason=WHY)
    assert done(see(bench, UNFIT), SetGate) == []
    for _ in range(10):
        bench.beacon()
        bench.beat(2, synced=False, carrier=False, reason=WHY)
        bench.beat(9)
        bench.answer(bench.pass_time(HEARTBEAT))
    held = bench.core.groups[1].proposer.held
    assert held is not None
    assert held.epoch == epoch
    assert done(bench.beat(2), RequestPosition) == [RequestPosition(1, epoch)], (
        "once a fit one comes"
    )


def test_after_a_start_of_nodes_that_all_cannot_forward_one_claims():
    bench = Bench()
    see(bench, UNFIT)

    def each():
        bench.synced = False  # This is what the witness reports as seen.
        effects = bench.beat(2, synced=False, carrier=False, reason=WHY)
        effects += bench.beat(9, synced=False)
        bench.synced = True
        return effects + bench.beacon()

    assert sent(bench.pass_time(2100 * MS + 8 * T, each), LeasePrepare)


def test_a_node_alone_goes_on_though_it_cannot_forward_all():
    alone = Alone()
    alone.core.handle(UNFIT, now_ns=alone.now)
    alone.run(5 * T)
    assert alone.active


# ---- no policy in the kernel ------------------------------------------------------------------


def test_without_a_policy_the_gate_is_shut_before_all_else():
    bench, _ = holder()
    assert see(bench, BARE)[0] == SetGate(1, 0, 0)


def test_what_is_accepted_after_a_move_is_shut_as_well():
    bench, _ = holder()
    request = MoveRequest(group=1, target_id=2, wait_s=0)
    bench.core.handle(MoveRequested("cli", request), now_ns=bench.now)
    assert see(bench, BARE)[0] == SetGate(1, 0, 0)


def test_with_no_fit_peer_the_lease_goes_on_and_the_gate_opens_with_the_policy():
    bench, epoch = holder()

    def renew():
        bench.beacon()
        bench.beat(2, synced=False, carrier=False, reason=fitness.NO_POLICY().text)
        bench.beat(9)
        effects = bench.pass_time(HEARTBEAT)
        return effects + bench.answer(effects)

    renew()
    shut = see(bench, BARE)
    for _ in range(20):
        shut += renew()
    assert {(gate.announce_ns, gate.accept_ns) for gate in done(shut, SetGate)} == {(0, 0)}
    effects = see(bench, OwnFaults())
    held = bench.core.groups[1].proposer.held
    assert held is not None
    assert held.epoch == epoch, "no new claim"
    assert done(effects, SetGate)[0] == SetGate(1, held.deadline_ns, held.deadline_ns)
    assert done(effects, Announce) == [Announce(1)]


# ---- default routes ---------------------------------------------------------------------------


def beat_after_beat(bench, count, peer):
    effects: list[Effect] = []
    for _ in range(count):
        bench.beacon()
        effects += peer() + bench.beat(9)
        passed = bench.pass_time(HEARTBEAT)
        effects += passed + bench.answer(passed)
    return effects


def test_holder_whose_default_route_is_gone_hands_over_to_a_peer_that_has_one():
    bench, epoch = holder()
    see(bench, STRANDED)
    effects = beat_after_beat(bench, MISSING_ROUTE_BEATS + 2, lambda: bench.beat(2, routes=BOTH))
    assert done(effects, RequestPosition) == [RequestPosition(1, epoch)]


def test_the_routes_of_a_peer_with_another_file_count_only_once_the_change_has_settled():
    """A gateway that has just got `providers` reports both default routes."""
    bench, epoch = holder()
    see(bench, STRANDED)

    def with_new_file():
        return bench.beat(2, routes=BOTH, files_digest=7)

    assert done(beat_after_beat(bench, 20, with_new_file), RequestPosition) == []
    beats = 2 * bench.core.params.settle_ns // HEARTBEAT
    effects = []
    while beats and not done(effects, RequestPosition):
        beats -= 1
        bench.beat(9)
        effects = beat_after_beat(bench, 1, with_new_file)
    assert done(effects, RequestPosition) == [RequestPosition(1, epoch)]


@pytest.mark.parametrize(("old", "new", "interface"), [(0, 1, "hp-cable"), (1, 2, "hv1-wan")])
def test_the_interface_that_replaces_another_may_be_missing_at_first(old, new, interface):
    before, after = (LeaseParams.from_config(LIVE_PROVIDERS[n], "gw1") for n in (old, new))
    tracker = FitnessTracker(before)
    missing = OwnFaults(unfit=((1, fitness.VMAC_MISSING(interface=interface)),))
    tracker.reconfigure(after, missing, now_ns=0)
    assert tracker.burdens == {}
    tracker.settle(agreed=True, now_ns=after.settle_ns)
    assert [fault.segment for fault in tracker.weighed[1]] == ["wan"]


@pytest.mark.parametrize("routes", [None, (), (6,)])
def test_a_default_route_that_the_peer_lacks_too_or_does_not_tell_of_is_no_fault(routes):
    bench, _ = holder()
    see(bench, STRANDED)
    effects = beat_after_beat(bench, 20, lambda: bench.beat(2, routes=routes))
    assert done(effects, RequestPosition) == []
    assert bench.core.view.fitness.all_reasons() == []


@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize("peer_has_more", [True, False])
def test_a_management_ports_route_is_outdone_only_by_a_groups(family, peer_has_more):
    """A peer without `group_routes` has only a management port too, or runs an older release."""
    bench, epoch = holder()
    see(bench, OwnFaults(by_management=frozenset({family})))
    group_routes = BOTH if peer_has_more else BOTH - {family}
    effects = beat_after_beat(
        bench,
        MISSING_ROUTE_BEATS + 2,
        lambda: bench.beat(2, routes=BOTH, group_routes=group_routes),
    )
    assert done(effects, RequestPosition) == [RequestPosition(1, epoch)] * peer_has_more


@pytest.mark.parametrize("way", ["by_management", "by_own_device"])
def test_heartbeats_tell_which_default_routes_serve_the_groups(way):
    bench = Bench(2)
    see(bench, OwnFaults(**{way: frozenset({4})}))
    [*_, beat] = sent(bench.pass_time(2 * HEARTBEAT), Beat)
    assert (beat.report.routes, beat.report.group_routes) == (BOTH, {6})


def test_a_router_that_is_seen_a_little_later_here_moves_nothing():
    bench, _ = holder()
    for _ in range(5):
        see(bench, STRANDED)
        effects = beat_after_beat(
            bench, MISSING_ROUTE_BEATS - 1, lambda: bench.beat(2, routes=BOTH)
        )
        see(bench, OwnFaults())
        effects += beat_after_beat(bench, 1, lambda: bench.beat(2, routes=BOTH))
        assert done(effects, RequestPosition) == []


def test_only_the_heartbeats_of_a_gateway_tell_its_default_routes():
    bench = Bench(2)
    see(bench, STRANDED)
    [*_, beat] = sent(bench.pass_time(2 * HEARTBEAT), Beat)
    assert beat.report.routes == {6}
    witness = sent(Bench(9).pass_time(2 * HEARTBEAT), Beat)[-1]
    assert witness.report.routes == set()


def test_each_change_is_noted_once():
    bench = Bench()
    effects = see(bench, UNFIT) + bench.pass_time(5 * HEARTBEAT)
    effects += see(bench, STRANDED) + see(bench, UNFIT) + bench.pass_time(5 * HEARTBEAT)
    effects += see(bench, OwnFaults()) + bench.pass_time(5 * HEARTBEAT)
    noted = [dict(n.facts) for n in done(effects, LogEvent) if n.event == "fitness_changed"]
    assert [facts["cannot_forward"] for facts in noted] == [str(OFF), ""]
