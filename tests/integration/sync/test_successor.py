"""Test which gateways are synced after a takeover, and whether they need a snapshot for that."""

import signal

import pytest

from tests.bench.ctbench import Ctbench, compile_ctbench, count_differences, write_flows
from tests.bench.harness import run_in, wait_for
from tests.bench.sync_testbed import sync_testbed

pytestmark = pytest.mark.integration
FLOWS = 3000


def listed(node, *filters):
    return run_in(node.space, "conntrack", "-L", *filters).splitlines()


def test_a_third_gateway_needs_no_snapshot_and_one_that_returns_has_its_leftovers_replaced():
    with sync_testbed(gateways=3) as spaces:
        spaces.start()
        one, two, third = spaces.nodes
        loops = Ctbench(compile_ctbench(spaces.folder))
        loops.insert(one.space, write_flows(spaces.folder / "flows", FLOWS), rate=20_000)
        wait_for("replicas", lambda: two.entries() == third.entries() == FLOWS, 30)
        # More deltas than flows means that a digest has arrived.
        wait_for("a digest", lambda: third.counter("deltas_received") >= FLOWS + 6, 30)
        one.stop(signal.SIGKILL)
        # Delete one flow on the next holder.
        source, _, port = (word.split("=")[1] for word in listed(two)[0].split()[4:7])
        run_in(two.space, "conntrack", "-D", "-p", "tcp", "-s", source, "--sport", port)
        # As the holder it would publish the deletion, and nothing would need a repair.
        wait_for("the deletion", lambda: two.counter("replicas_deleted_by_others") == 1, 30)
        fetched = third.counter("snapshots_done")
        spaces.lead(2)
        wait_for("gone over", lambda: third.counter("snapshots_spared") == 1, 30)
        wait_for("repaired", lambda: third.counter("repairs_done") == 1, 30)
        third.wait_synced()
        assert third.counter("snapshots_done") == fetched

        # Use so few flows that creations are tried first.
        run_in(one.space, "conntrack", "-F")
        loops.insert(one.space, write_flows(spaces.folder / "flows", 100))
        one.start()
        one.wait_synced()
        assert (one.counter("exists_updated"), one.counter("replace_EEXIST")) == (0, 0)
        for node in spaces.nodes:
            assert len(listed(node, "--mark", "0x10820000/0xffff0000")) == FLOWS - 1
            assert not count_differences(two.space, node.space)
        assert spaces.tracebacks() == []


def test_the_successor_is_synced_before_adoption_and_an_empty_table_is_not_swept():
    with sync_testbed(gateways=3) as spaces:
        spaces.start()
        one, two, third = spaces.nodes
        assert two.counter("sweeps_spared") + third.counter("sweeps_spared")
        flows = write_flows(spaces.folder / "flows", FLOWS, kind="children")
        Ctbench(compile_ctbench(spaces.folder)).insert(one.space, flows, rate=20_000)
        wait_for("replicas", lambda: two.entries() == third.entries() == FLOWS, 30)
        wait_for("a digest", lambda: third.counter("deltas_received") >= FLOWS + 16, 30)
        one.stop(signal.SIGKILL)
        # Pass only the new holder's first datagrams of deltas. The digest takes two.
        run_in(
            third.space, "nft",
            "add table cut; add chain cut c { type filter hook input priority 0; }; "
            "add rule cut c udp dport 7411 @th,104,8 1 @th,352,32 > 2 drop",
        )  # fmt: skip
        spaces.lead(2)
        wait_for("gone over", lambda: third.counter("snapshots_spared") == 1, 10)

        one.start()  # It still has its old entries.
        one.wait_synced()
        assert one.counter("sweeps_spared") == 0
