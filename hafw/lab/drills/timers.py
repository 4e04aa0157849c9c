"""Give a running lab a lease that outlasts the pauses of its machine, and take it back.

The nodes get their timers as local revisions and start again together. That also works in
containers, whose cluster.yaml is read-only.
"""

from __future__ import annotations

import math

from hafw.base.durable import write_atomically
from hafw.lab import adopted
from hafw.lab.config_files import with_timers
from hafw.lab.lab import Lab
from hafw.policy.store.revisions import running_policy, store_local_revision

LEASE_STEP_MS = 1000
"""A longer lease is a multiple of this, because the next pause may be longer than the first."""
LEASE_MS_MAX = 3000
"""TCP's backoff can double an outage, and a drill gives a connection 10 s to answer again."""
PAUSES_PER_LEASE = 3
"""The gate checker cannot decide after a pause of half a lease."""
HEARTBEATS_PER_LEASE = 10
READY_BOUND_S = 30.0


def outlasting_lease_ms(pause_ms: int) -> int:
    """Return a lease with which a drill gets a verdict in spite of such a pause, if any does."""
    steps = math.ceil(PAUSES_PER_LEASE * pause_ms / LEASE_STEP_MS)
    return min(steps * LEASE_STEP_MS, LEASE_MS_MAX)


def lengthen_lease(lab: Lab, lease_ms: int) -> None:
    """Restart the lab's nodes with this lease, unless their lease is at least as long."""
    if lease_ms > lab.config.lease.base_ms:
        text = lab.config_file.read_text()
        restart_with(lab, with_timers(text, lease_ms // HEARTBEATS_PER_LEASE, lease_ms))


def restart_with(lab: Lab, text: str) -> None:
    """Power all nodes off, and start them with `text` as their cluster.yaml.

    Raises StateError if the cluster does not become ready.
    """
    nodes = list(lab.config.nodes)
    paths = {
        node: adopted.paths_of(node) if lab.in_containers else lab.paths(node) for node in nodes
    }
    policies = {node: running_policy(paths[node]) for node in lab.gateways}
    try:
        for node in nodes:
            lab.power_off(node)
        write_atomically(lab.config_file, text.encode(), mode=0o644)
        for node in nodes:
            store_local_revision(paths[node], text, policies.get(node, b""), is_live=False)
    finally:
        for node in nodes:
            lab.start(node)
    lab.wait_ready(READY_BOUND_S)
