"""Test which events the socket filter drops and keeps, and that hafw-syncd works without the
filter.
"""

from dataclasses import replace

import pytest

from hafw.base.flow import (
    AF_INET,
    IPPROTO_ICMP,
    IPPROTO_SCTP,
    IPPROTO_TCP,
    IPPROTO_UDP,
    IPS_ASSURED,
    IPS_CONFIRMED,
    Expectation,
    FlowEntry,
    FlowKey,
    SctpState,
    TcpState,
    Tuple,
    inverse,
)
from hafw.kernel.netns import entered
from sync.conntrack.event_filter import SAMPLE_EVERY
from sync.conntrack.expectations import build_expect_create
from sync.conntrack.replies import EventKind
from sync.conntrack.requests import build_create, build_delete, build_update
from sync.conntrack.sockets import CONNTRACK_GROUPS, EXPECTATION_GROUPS, EventSocket, RequestSocket
from tests.support.ct_namespaces import strict
from tests.support.network import spaces
from tests.support.syncd_fixture import syncd_world
from tests.support.syncd_flows import flow, mixed
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration
GROUPS = CONNTRACK_GROUPS + EXPECTATION_GROUPS


class Table:
    """A conntrack table with a filtered listener, an unfiltered listener and two writers."""

    def __init__(self, space):
        with entered(space):
            self.all, self.filtered = EventSocket(groups=GROUPS), EventSocket(groups=GROUPS)
            self.own, self.other = RequestSocket(), RequestSocket()
        self.filtered.attach_filter(self.own.port_id)

    def close(self):
        for sock in (self.all, self.filtered, self.own, self.other):
            sock.close()

    def heard(self):
        """Return the events of the unfiltered and of the filtered listener since the last call."""
        return self.all.drain_all(10_000), self.filtered.drain_all(10_000)


@pytest.fixture
def table():
    with spaces("filter") as (space,):
        strict(space)
        made = Table(space)
        yield made
        made.close()


def life(sock, entry):
    """Create, update and delete a flow through `sock`, which causes three events."""
    bits = entry.status & (IPS_ASSURED | 2)
    made = [
        build_create(entry, pristine=False),
        build_update(entry.key, status=bits, timeout_s=60),
        build_delete(entry.key),
    ]
    assert sock.execute(made) == [0, 0, 0]


def test_the_echo_of_our_own_writes_is_not_queued(table):
    for entry in mixed(64):
        life(table.own, entry)
    everything, rest = table.heard()
    assert len(everything) == 3 * 64
    assert rest == []
    for entry in mixed(64):
        life(table.other, entry)
    everything, rest = table.heard()
    assert len(everything) == 3 * 64
    assert rest == everything, "what others do to the table is heard"


@pytest.mark.parametrize("v6", [False, True])
def test_of_postponed_flows_only_a_sample_of_the_beginnings_is_queued(table, v6):
    table.filtered.attach_filter(table.own.port_id, (1, 3))
    for number in range(1500):
        entry = flow(number, v6=v6, proto=IPPROTO_UDP, group=(1, 3)[number % 2])
        helper = "tftp" if number % 3 else None
        life(table.other, replace(entry, status=IPS_CONFIRMED, helper=helper))
    everything, rest = table.heard()
    beginnings = [event for event in everything if event.kind is EventKind.NEW]
    sample = [event for event in beginnings if event.entry.kernel_id % SAMPLE_EVERY == 0]
    assert sample
    assert [event for event in rest if event.kind is EventKind.NEW] == sample
    assert len(rest) == len(everything) - len(beginnings) + len(sample)

    for number in range(3):
        answered = flow(number, v6=v6, proto=IPPROTO_UDP)
        followed = flow(number, v6=v6, proto=IPPROTO_UDP, group=2)
        life(table.other, answered)
        life(table.other, replace(followed, status=IPS_CONFIRMED))
    everything, rest = table.heard()
    assert rest == everything


@pytest.mark.parametrize("v6", [False, True])
@pytest.mark.parametrize("zone", [0, 7])
@pytest.mark.parametrize(
    ("proto", "passes"), [(IPPROTO_TCP, False), (IPPROTO_SCTP, False), (IPPROTO_UDP, True)]
)
def test_of_tcp_and_sctp_only_what_is_assured_is_queued(table, proto, passes, zone, v6):
    made = flow(1, proto=proto, v6=v6)
    made = replace(made, key=FlowKey(zone, made.key.orig), mark=0, status=8)
    if proto == IPPROTO_SCTP:
        made = replace(made, sctp=SctpState(2, 1, 2))
    elif proto == IPPROTO_TCP:
        made = replace(made, tcp=TcpState(1, 0, 0, 0, 0))
    life(table.other, made)
    everything, rest = table.heard()
    assert len(everything) == 3
    assert rest == (everything if passes else [])
    life(table.other, replace(made, status=0x0E, mark=5))
    everything, rest = table.heard()
    assert len(everything) == 3
    assert rest == everything


def test_pings_and_expectations_of_others_are_queued(table):
    echo = Tuple(AF_INET, IPPROTO_ICMP, bytes([192, 0, 2, 9]), bytes([198, 51, 100, 10]), 7, 2048)
    life(table.other, FlowEntry(FlowKey(0, echo), inverse(echo), 8, 30))
    assert len(table.heard()[1]) == 3
    master = replace(flow(2), helper="ftp")
    child = replace(master.key.orig, sport=0, dport=4000)
    expected = Expectation(master.key, child, b"\xff" * 4, 0, 60)
    for sock, count in ((table.other, 2), (table.own, 0)):
        wanted = [build_create(master), build_expect_create(expected)]
        assert sock.execute(wanted) == [0, 0]
        everything, rest = table.heard()
        assert len(everything) == 2
        assert len(rest) == count
        assert sock.execute([build_delete(master.key)]) == [0]
        table.heard()


@pytest.mark.parametrize("program", ["sync.daemon", "tests.support.unfiltered_syncd"])
def test_a_backup_reads_none_of_its_own_echo_and_lives_without_the_filter(tmp_path, program):
    with syncd_world(tmp_path) as world:
        world[2].program = program
        world.start()
        world.lead(1, 1)
        for gateway in world.gateways:
            gateway.wait_synced()
        world[1].put(mixed(32))
        world.wait_equal(1, 2)
        status = world[2].status()
        assert status is not None
        alarms = [alarm for alarm in status.alarms if "attaching a filter" in alarm]
        if program == "sync.daemon":
            assert alarms == []
            assert world[2].counter("echoes_heard") == 0
        else:
            assert len(alarms) == 1
            wait_for("the echoes are read", lambda: world[2].counter("echoes_heard") >= 32)
