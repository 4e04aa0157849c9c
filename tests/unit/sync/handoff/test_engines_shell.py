"""Test that the director's status of the engines agrees with the kernel's page."""

from types import SimpleNamespace

from hafw.kernel.bpf_inspection import InspectionPage
from sync.handoff.engines import LEFT_OUT
from sync.handoff.engines_shell import EnginesShell


def test_a_drained_engine_counts_as_in_use_until_the_kernel_stops_sending():
    answer = SimpleNamespace(backlog=0, load=0.0)
    peer = SimpleNamespace(node=2, answer=answer, is_silent=lambda _now: False)
    director = SimpleNamespace(peers={2: peer}, weights={1: 100}, load=0.0)
    page = InspectionPage()
    page.queue_ifindex = 7
    page.groups[1].owners[2].deadline_ns = 11 * 10**9
    shell = EnginesShell(SimpleNamespace(node=1, group=1), page, director)

    assert shell.status(now=10.0)[2].why_not == ""
    shell.direct(None, now=10.1)
    assert page.groups[1].owners[2].deadline_ns == 0
    assert shell.status(now=10.1)[2].why_not == LEFT_OUT
