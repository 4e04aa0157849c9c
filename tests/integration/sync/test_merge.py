"""Test that real syncds merge their tables when a split heals (ADR 0024)."""

from dataclasses import replace

import pytest

from hafw.base.flow import GROUP_MASK, IPPROTO_UDP, IPS_ASSURED, IPS_CONFIRMED, mark_owner
from sync.conntrack.dumper import dump_assured_first
from sync.conntrack.expectations import build_expect_create
from sync.conntrack.replies import parse_dump
from tests.support.sync_flows import expectation
from tests.support.syncd_fixture import syncd_world
from tests.support.syncd_flows import flow, mixed
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration


def wait_for_flows(gateway, count):
    wait_for(
        f"{gateway.name} has {count} flows", lambda: gateway.status().groups[0].owned == count
    )


def test_the_kernel_dumps_established_connections_first(tmp_path):
    with syncd_world(tmp_path) as world:
        unanswered = [replace(flow(number), status=IPS_CONFIRMED) for number in range(20)]
        established = [flow(number) for number in range(20, 40)]
        world[1].put([*unanswered, *established])
        with world[1].kernel.namespace():
            dump = b"".join(dump_assured_first(flow(0).mark & GROUP_MASK, GROUP_MASK))
    statuses = [entry.status & IPS_ASSURED for entry in parse_dump(dump).entries]
    assert statuses == [IPS_ASSURED] * 20 + [0] * 20


@pytest.mark.parametrize("winner_id", [1, 2], ids=["lower epoch", "higher epoch"])
def test_the_winner_gets_the_losers_flows(tmp_path, winner_id):
    with syncd_world(tmp_path) as world:
        winner = world[winner_id]
        loser = world[3 - winner_id]
        world.start()
        world.lead(1, 1)
        shared = mixed(16)
        world[1].put(shared)
        world[2].wait_synced()
        world.wait_equal(1, 2)
        for link in (0, 1):
            world.cut(link)
        for gateway in world.gateways:
            gateway.rivals = frozenset({3 - gateway.number})
            gateway.hold(gateway.number)
            gateway.wait_synced()

        winners = mixed(8, owner=winner.number, first=100)
        losers = mixed(600, owner=loser.number, first=200)
        for index in range(502, 600, 4):
            losers[index] = replace(losers[index], status=IPS_CONFIRMED)
        control = replace(flow(900, owner=loser.number), helper="ftp")
        clashing = flow(901, proto=IPPROTO_UDP, owner=loser.number)
        clashing = replace(clashing, reply=winners[6].reply)
        early = flow(202, proto=IPPROTO_UDP, owner=winner.number)
        early = replace(early, reply=replace(early.reply, dport=999), status=IPS_CONFIRMED)
        winner.put([*winners, early])
        winner.delete(shared[:4])
        loser.put([*losers, control, clashing])
        loser.delete(shared[4:8])
        expected = expectation(master=control)
        assert loser.kernel.execute([build_expect_create(expected)]) == [0]
        wait_for_flows(winner, 21)
        wait_for_flows(loser, 614)

        for link in (0, 1):
            world.heal(link)
        wait_for("gw1 learns the higher epoch", lambda: not world[1].status().groups[0].active)
        world.lead(winner_id, 2 if winner_id == 2 else 3)
        loser.wait_synced(30)
        world.wait_equal(1, 2)
        table = winner.table()
        wanted = {entry.key: entry.reply for entry in (*shared[8:], *winners, *losers, control)}
        assert {key: entry.reply for key, entry in table.items()} == wanted
        assert {mark_owner(entry.mark) for entry in table.values()} == {winner_id}
        assert table[early.key].timeout_s <= 180
        assert winner.kernel.get_expectation(expected.key) is not None
        assert winner.counter("merge_clashes") == 1
        assert winner.counter("merges_done") == 1
        before_end, _ = winner.log.read_text().split("flows_merged")
        # gw1 has also become stale when it heard the higher epoch.
        assert before_end.count("group_stale") == (2 if winner_id == 1 else 1)
