"""Checked traffic through a cluster of virtual machines, at rates that emulation can carry."""

import time
from contextlib import contextmanager

import msgspec

from hafw.config.load import load_cluster
from hafw.lab.probes import plan
from hafw.lab.probes.record import lost_reason, progressed
from hafw.lab.probes.tcp import SEND_BUFFER_BYTES
from tests.support.waiting import wait_for
from tests.vm.machines import SECOND_S
from tests.vm.systems import LAB

KINDS = frozenset(
    {"snat icmp", "snat tcp-echo", "snat tcp-idle", "snat tcp-down", "dnat tcp-echo"}
)
OCTETS_S = 20_000
FLOWS_S = 60 + SECOND_S * SEND_BUFFER_BYTES / OCTETS_S
"""The time for a stream to prove that it continues, by delivering a full buffer at its rate."""
plan.ASK_S = 60.0
"""Agents answer after a login and a start of Python, which take long in emulation."""


@contextmanager
def surviving_flows(spawn, report_gap_ms):
    """Run flows through SNAT and DNAT in both families, and require that all survive the block.

    `spawn` starts a process on the client or the server. `report_gap_ms` gets the longest outage.
    """
    addresses = plan.lab_addresses(load_cluster(LAB))
    probes = tuple(
        msgspec.structs.replace(
            probe,
            spec=msgspec.structs.replace(probe.spec, interval_ms=10 * probe.spec.interval_ms),
        )
        for probe in plan.plan_probes(addresses, octets_s=OCTETS_S, kinds=KINDS)
    )
    flows = plan.ProbeSet(spawn, addresses, probes)

    def all_went_on(before):
        time.sleep(1)  # Polling takes CPU time that the flows need.
        flows.exchange()
        now = flows.snapshot()
        return all(
            flow in before.flows and progressed(before.flows[flow], report, exchanges=5)
            for flow, report in now.flows.items()
        )

    def reasons(before):
        now = flows.snapshot()
        return {
            probe.name: reason
            for probe in flows.probes
            if (
                reason := lost_reason(
                    before.flows[probe.spec.flow],
                    now.flows[probe.spec.flow],
                    exchanges=5,
                    bound_s=FLOWS_S,
                )
            )
        }

    try:
        flows.start()
        first = flows.snapshot()
        wait_for(lambda: f"flows begin: {reasons(first)}", lambda: all_went_on(first), FLOWS_S)
        flows.forget()
        yield
        before = flows.snapshot()
        wait_for(lambda: f"flows go on: {reasons(before)}", lambda: all_went_on(before), FLOWS_S)
        after = flows.snapshot()
        gaps = [
            end - start
            for probe in flows.probes
            if "icmp" in probe.name
            for start, end in after.flows[probe.spec.flow].gaps
        ]
        report_gap_ms(max(gaps, default=0) / 1e6)
    finally:
        flows.close()
