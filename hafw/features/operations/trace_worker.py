"""The worker process that traces a packet for `hafwctl trace`.

It gets a `TraceTask` on stdin, and prints a `TraceReport`.
"""

from __future__ import annotations

import sys
from contextlib import ExitStack
from pathlib import Path

import msgspec

from hafw.base.errors import HafwError
from hafw.features.operations.gateways import GatewayTables
from hafw.features.operations.scope import Scope
from hafw.features.operations.trace import trace_flow, with_address_of
from hafw.features.operations.trace_task import TraceReport, TraceTask


def run_trace(task: TraceTask, file: Path | None = None) -> TraceReport:
    """Trace a packet through the policy in force, or through the one in `file`."""
    warnings: list[str] = []
    try:
        with ExitStack() as resources:
            scope = Scope(task.nodes, Path(task.config_file))
            cluster = GatewayTables(scope, resources.enter_context, warnings.append)
            packet = with_address_of(cluster, task.packet, task.host) if task.host else task.packet
            row = trace_flow(
                cluster, packet, way=task.way, group=task.group, file=file,
                mac=task.mac or task.host, at=task.at, **task.header,
            )  # fmt: skip
    except HafwError as error:
        return TraceReport(warnings=warnings, error=str(error))
    return TraceReport(row, warnings)


if __name__ == "__main__":
    report = run_trace(msgspec.json.decode(sys.stdin.buffer.read(), type=TraceTask))
    sys.stdout.buffer.write(msgspec.json.encode(report))
