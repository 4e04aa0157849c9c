"""The worker process that ends the flows that only earlier rules or lists have allowed.

hafwd runs this module with a `PendingFlows` on stdin (`hafw.revisions.refused_flows`).
It works on the conntrack table of its own network namespace, and prints the number of
ended flows. It also lets in again the peers that were shut out, and that the rules now accept.
"""

from __future__ import annotations

from hafw.base.process.quick_start import spare_collections

if __name__ == "__main__":
    spare_collections()  # The imports below are most of the work.

import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import click
import msgspec

from hafw.base.errors import HafwError, StateError
from hafw.base.flow import FlowEntry, mark_group
from hafw.base.paths import NodePaths
from hafw.config.cpus import off_the_lease_cpu
from hafw.config.load import load_installed_cluster
from hafw.config.model import ClusterConfig
from hafw.features.ended.files import submit
from hafw.features.operations.admitted_peers import admitted_peers, concerned_peers
from hafw.features.operations.flush import Change, FlowSource
from hafw.kernel.clock import system_ms
from hafw.ledger.pending_flows import UNGROUPED, PendingFlows, Rules, flows_directory
from hafw.policy.sets.ended_flows import lifting, record_of
from hafw.policy.trace.changed import PolicyVersion
from sync.conntrack.table import LocalConntrackTable
from sync.native.loader import gather

JUDGEMENTS_MAX = 3
BATCH_FLOWS = 2000
BATCH_PAUSE_S = 0.1
"""The pause between two batches of deletions, in which hafw-syncd reads their events."""


def _version(paths: NodePaths, rules: Rules) -> PolicyVersion:
    """Return a policy with its cluster.yaml, from hafwd's copies."""
    cluster = load_installed_cluster(flows_directory(paths) / rules.cluster)
    return PolicyVersion(flows_directory(paths) / rules.pack, cluster)


def _delete(table: LocalConntrackTable, flows: list[FlowEntry]) -> Iterator[int]:
    """Delete flows in batches, and yield how many of each batch still existed."""
    for start in range(0, len(flows), BATCH_FLOWS):
        if start:
            time.sleep(BATCH_PAUSE_S)
        yield table.delete([entry.key for entry in flows[start : start + BATCH_FLOWS]])


def _refused_now(
    change: Change, cluster: ClusterConfig, paths: NodePaths, source: FlowSource
) -> list[FlowEntry]:
    """Return the flows to end. Hours that begin meanwhile may accept them, so then test again."""
    for _ in range(JUDGEMENTS_MAX):
        hours = change.present_hours()
        refused = list(change.judge(cluster, paths, source).changed)
        if not refused or change.present_hours() == hours:
            return refused
    raise StateError("the hours of the rules change faster than the flows can be tested")


def _run(
    paths: NodePaths, config: Path, task: PendingFlows, *, only_search: bool
) -> dict[int, int]:
    """Carry out a task, and return the numbers to print, by group. Raises HafwError."""
    assert task.current, "hafwd has loaded a policy"
    cluster = load_installed_cluster(config)
    change = Change(
        earlier=[_version(paths, rules) for rules in task.earlier],
        new=_version(paths, task.current),
        addresses=task.addresses,
        sessions=task.sessions,
        was_unfiltered=task.was_unfiltered,
        hours_changed=task.hours_changed,
    )

    def is_own(mark: int) -> bool:
        """Return True if the task includes the flow with this ct mark."""
        return mark_group(mark) in task.groups

    with off_the_lease_cpu(cluster.cpus), closing(LocalConntrackTable(gather())) as table:
        source = FlowSource(paths.node, table, is_own, ungrouped=task.groups == {UNGROUPED})
        peers = []
        if task.is_lasting:
            peers = concerned_peers(paths, source, change, has_new_rules=task.may_admit)
        if only_search:
            return {UNGROUPED: int(bool(peers) or any(change.suspect_flows(source)))}
        refused = _refused_now(change, cluster, paths, source)
        submit(paths, record_of(refused, are_refused=True, now_ms=system_ms()))
        ended = {}
        for index in task.groups:
            flows = [entry for entry in refused if mark_group(entry.mark) == index]
            ended[index] = sum(_delete(table, flows))
        submit(paths, lifting(admitted_peers(cluster, source, change.new, peers)))
        return ended


@click.command()
@click.option("--node", required=True)
@click.option("--config", required=True, type=Path)
@click.option("--search", "only_search", is_flag=True, help="Print 1 if any flow needs a test.")
@click.option("--by-group", is_flag=True, help="Print a JSON object with the count of each group.")
def main(node: str, config: Path, only_search: bool, by_group: bool) -> None:
    """End the flows that the task on stdin refuses, and print how many."""
    task = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=PendingFlows)
    try:
        counts = _run(NodePaths(node), config, task, only_search=only_search)
        click.echo(msgspec.json.encode(counts if by_group else sum(counts.values())))
    except HafwError as error:
        click.echo(f"hafw: error: {error}", err=True)
        raise SystemExit(1) from None


if __name__ == "__main__":
    main()
