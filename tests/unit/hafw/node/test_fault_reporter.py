"""Test how the faults of several components of hafwd reach hafw-leased."""

import asyncio
import socket
from types import SimpleNamespace
from typing import cast

import msgspec
import pytest
import structlog

from cluster.lease.burden import WHOLE_GROUP
from cluster.lease.events import BlockedReported, LeaseParams
from cluster.lease.fitness import FitnessTracker
from cluster.leased.daemon import local_event
from hafw.base.conditions import Condition, fitness
from hafw.base.conditions.model import UNCLASSIFIED
from hafw.base.ipc.messages import DATAGRAM_BYTES_MAX, Blocked, Fault, decode_leased, encode
from hafw.base.paths import NodePaths
from hafw.features.network.foreign_chains import ForeignChainMonitor
from hafw.kernel.nft.blocking_chains import BlockingChain
from hafw.runtime.clients.client import LocalClient
from hafw.runtime.faults import FaultReporter
from tests.support.node_facts import CONFIG

DNS = Fault(1, "check:dns", UNCLASSIFIED(text="dns fails"), weight=50, settle_ms=1000)
WEB = Fault(1, "check:web", UNCLASSIFIED(text="web fails"), weight=50)
OUTDATED = fitness.POLICY_OUTDATED()


class Leased:
    """The socket of a hafw-leased, with the part of its core that tracks faults."""

    def __init__(self, path):
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self.socket.bind(str(path))
        self.client = LocalClient(cast(NodePaths, SimpleNamespace(leased_socket=path)))
        self.tracker = FitnessTracker(LeaseParams.from_config(CONFIG, "gw1"))

    def datagrams(self):
        while True:
            try:
                yield self.socket.recv(DATAGRAM_BYTES_MAX)
            except BlockingIOError:
                return

    def conditions(self):
        for datagram in self.datagrams():
            event = local_event(decode_leased(datagram), "", 0)
            assert isinstance(event, BlockedReported)
            self.tracker.take(event)
        return self.tracker.conditions()


@pytest.fixture
def leased(tmp_path):
    made = Leased(tmp_path / "s")
    with made.socket:
        yield made


def test_each_source_replaces_only_its_own_faults(leased):
    reporter = FaultReporter(CONFIG, "gw1", leased.client)
    checks, policy = reporter.source("checks"), reporter.source("policy")
    checks.report([DNS, WEB])
    policy.tell_blocked({1: OUTDATED})
    assert leased.conditions() == [OUTDATED, DNS.condition, WEB.condition]
    checks.report([WEB])
    assert leased.conditions() == [OUTDATED, WEB.condition]
    policy.tell_blocked({})
    assert leased.conditions() == [WEB.condition]
    checks.report([])
    assert leased.conditions() == []


def test_a_new_hafwd_withdraws_nothing_before_it_has_checked(leased):
    FaultReporter(CONFIG, "gw1", leased.client).source("checks").report([])
    assert list(leased.datagrams()) == []


def test_a_witness_has_no_faults(leased):
    FaultReporter(CONFIG, "wit", leased.client).source("checks").report([DNS])
    assert leased.conditions() == []


def test_a_restarted_leased_is_told_again(leased):
    reporter = FaultReporter(CONFIG, "gw1", leased.client)
    reporter.source("checks").report([DNS])
    assert list(leased.datagrams())
    assert asyncio.run(reporter.reconcile()).on_tick
    assert leased.conditions() == [DNS.condition]


def test_a_report_has_the_key_that_the_previous_release_requires(leased):
    leased.client.tell_faults([DNS, WEB])
    [report] = leased.datagrams()
    assert msgspec.msgpack.decode(report)["reasons"] == {}


def test_a_fault_of_an_unknown_kind_keeps_its_sentence():
    later = Fault(1, "new", Condition("of_a_later_release"), weight=5)
    event = local_event(decode_leased(encode(Blocked(faults=[(later, "it is new")]))), "", 0)
    assert event == BlockedReported((Fault(1, "new", UNCLASSIFIED(text="it is new"), 5),))


FOUR = BlockingChain("ip", "filter", "FORWARD", (4,))
SIX = BlockingChain("ip6", "filter", "FORWARD", (6,))


def report_chains(leased, *chains, withheld=None):
    """Have a new hafwd report these chains, and return the cost that hafw-leased gives them."""
    source = FaultReporter(CONFIG, "gw1", leased.client).source("blocked")
    monitor = ForeignChainMonitor(CONFIG, "gw1", source, lambda: chains, structlog.get_logger())
    monitor.withhold(withheld or {})
    asyncio.run(monitor.reconcile())
    leased.conditions()
    return leased.tracker.burdens[1].total


def test_a_blocking_chain_does_not_hide_an_outdated_policy(leased):
    report_chains(leased, FOUR, withheld={1: OUTDATED})
    assert leased.conditions() == [FOUR.condition, OUTDATED]
    assert leased.tracker.lacks_policy(1)


def test_each_dropped_family_is_a_fault_and_all_of_them_stop_the_group(leased):
    four, six = report_chains(leased, FOUR), report_chains(leased, SIX)
    assert four.weight == six.weight == 100
    assert four.digest != six.digest
    assert report_chains(leased, FOUR, BlockingChain("ip", "mine", "forward", (4,))) == four
    both = report_chains(leased, FOUR, SIX)
    assert (both.weight, leased.conditions()) == (WHOLE_GROUP, [FOUR.condition, SIX.condition])
    inet = BlockingChain("inet", "mine", "forward", (4, 6))
    assert (report_chains(leased, inet), leased.conditions()) == (both, [inet.condition])
