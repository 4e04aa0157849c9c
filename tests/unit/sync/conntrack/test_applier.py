"""Test that conntrack writes that the kernel refuses are repaired or recorded with their errno."""

import errno
from dataclasses import replace
from typing import cast

from hafw.base.errors import KernelError
from hafw.base.flow import FlowEntry, SynProxy
from sync.conntrack.applier import Applier
from sync.conntrack.operations import Create, Update
from sync.conntrack.requests import build_delete
from sync.conntrack.sockets import RequestSocket
from tests.support.sync_flows import tcp, udp


class Kernel:
    """A fake conntrack socket that answers each batch with the next scripted result.

    A result is a list of errnos, or a single errno with which the socket itself fails.
    """

    def __init__(self, *answers):
        self.answers = list(answers)
        self.entries: list[FlowEntry] = []
        self.asked: list[bytes] = []

    def execute(self, messages):
        answer = self.answers.pop(0)
        self.asked += messages
        if isinstance(answer, int):
            raise KernelError(answer, "a batch of requests", "the conntrack socket")
        assert len(answer) == len(messages)
        return answer

    def get(self, key):
        """Return the entry that has the tuple in either direction, as ctnetlink does."""
        return next((e for e in self.entries if key.orig in (e.key.orig, e.reply)), None)


def applier(kernel):
    return Applier(hold_s=900, requests=cast(RequestSocket, kernel))


def test_a_socket_that_fails_during_a_repair_leaves_the_flow_refused():
    kernel = Kernel([errno.ENOENT, 0], errno.ENOBUFS)
    one = applier(kernel)
    one.apply([Update(udp(1)), Update(udp(2))])
    assert one.take_refused() == {udp(1).key: errno.ENOBUFS}
    assert one.counters["repair_ENOBUFS"] == 1
    assert kernel.answers == []


def test_a_socket_that_fails_while_a_clash_is_resolved_does_too():
    one = applier(Kernel([errno.EEXIST], errno.ENOBUFS))
    one.apply([Create(tcp())])
    assert one.take_refused() == {tcp().key: errno.ENOBUFS}


def test_a_full_table_and_a_bad_entry_are_told_apart():
    one = applier(Kernel([errno.ENOMEM, errno.EINVAL, 0]))
    one.apply([Create(udp(1)), Create(udp(2)), Create(udp(3))])
    assert one.take_refused() == {udp(1).key: errno.ENOMEM, udp(2).key: errno.EINVAL}
    assert one.take_refused() == {}


def test_labels_that_this_node_has_no_room_for_are_no_missing_replica():
    """ENOSPC still counts as a refusal for an update without labels."""
    labelled = replace(udp(1), labels=bytes([1]) + bytes(15))
    one = applier(Kernel([errno.ENOSPC, errno.ENOSPC]))
    one.apply([Update(labelled), Update(udp(2))])
    assert one.counters["update_ENOSPC"] == 2
    assert one.take_refused() == {udp(2).key: errno.ENOSPC}


def test_a_replica_whose_timeout_is_fixed_is_replaced():
    """For GRE the kernel refuses the whole update, because the update sets the timeout."""
    kernel = Kernel([errno.EPERM], [0, 0])
    one = applier(kernel)
    one.apply([Update(udp(1))])
    assert kernel.answers == [], "deleted and created in one write"
    assert one.take_refused() == {}


def test_both_tuples_taken_by_two_flows_are_set_free():
    """After port reuse, one old flow holds the original tuple and another the reply tuple."""
    wanted = udp(1)
    before = replace(wanted, reply=replace(wanted.reply, dport=7))
    squatter = replace(udp(2), reply=wanted.reply)
    kernel = Kernel([errno.EEXIST], [0, 0, 0])
    kernel.entries = [before, squatter]
    one = applier(kernel)
    one.apply([Create(wanted)])
    assert one.take_refused() == {}
    assert kernel.asked[1:3] == [build_delete(before.key), build_delete(squatter.key)]
    assert one.counters["exists_replaced"] == one.counters["clash_repaired"] == 1
    kernel.answers, kernel.entries = [[errno.EEXIST], [0, 0]], [before]
    one.apply([Create(wanted)])
    assert kernel.asked[-2] == build_delete(before.key)
    assert one.counters["clash_repaired"] == 1, "nobody else had a tuple of it"


def test_only_the_first_replica_of_a_proxied_flow_asks_for_the_synproxy_hook():
    calls = []
    writer = Applier(hold_s=900, requests=Kernel([0], [0, 0]), on_synproxy=lambda: calls.append(1))
    writer.apply([Create(tcp())])
    assert not calls
    proxied = replace(tcp(), synproxy=SynProxy(1, 2, 3))
    writer.apply([Create(proxied), Update(proxied)])
    assert calls == [1]
