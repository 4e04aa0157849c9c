"""Test how the faults of several components of hafwd reach hafw-leased, of any release."""

import asyncio
import socket
from types import SimpleNamespace
from typing import cast

import msgspec
import pytest

from cluster.lease.events import BlockedReported, LeaseParams
from cluster.lease.fitness import FitnessTracker
from cluster.leased.daemon import local_event
from hafw.conditions import Condition, fitness
from hafw.conditions.model import UNCLASSIFIED
from hafw.messages import DATAGRAM_BYTES_MAX, Blocked, Fault, decode_leased, encode
from hafw.node.local.client import LocalClient
from hafw.node.local.faults import FaultReporter
from hafw.paths import NodePaths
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


def test_an_older_leased_gets_the_first_fault_of_each_group(leased):
    class Released(msgspec.Struct, tag="Blocked", forbid_unknown_fields=True):
        reasons: dict[int, str]

    leased.client.tell_faults([DNS, WEB])
    _, plain = leased.datagrams()
    assert msgspec.msgpack.decode(plain, type=Released).reasons == {1: "dns fails"}


def test_a_fault_of_an_unknown_kind_keeps_its_sentence():
    later = Fault(1, "new", Condition("of_a_later_release"), weight=5)
    event = local_event(decode_leased(encode(Blocked({}, faults=[(later, "it is new")]))), "", 0)
    assert event == BlockedReported({}, (Fault(1, "new", UNCLASSIFIED(text="it is new"), 5),))
