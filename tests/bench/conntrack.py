"""bench-conntrack: the time to delete some flows from a large table, against `conntrack -D`."""

from __future__ import annotations

import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from ipaddress import ip_network
from typing import Any

import click

from hafw.base.errors import StateError
from hafw.cli.progress import ended_by_sigterm
from hafw.cli.show.render import format_option, render
from hafw.kernel import sysctl
from hafw.kernel.netns import empty_namespace, entered
from sync.conntrack.requests import build_create
from sync.conntrack.selection import Filter, find
from sync.conntrack.sockets import RequestSocket
from sync.conntrack.table import LocalConntrackTable
from sync.native.loader import gather
from tests.bench.ctbench import flow_requests
from tests.bench.options import option

ROUNDS = 3
_TABLE_LIMIT = "net/netfilter/nf_conntrack_max"
_HOST = {"src": ip_network("10.0.0.10")}
_TUPLE = {"dst": ip_network("198.51.100.10"), "sport": range(10000, 10001)}
_PORT = {"proto": (6,), "dport": range(1000, 1001)}
CASES: dict[str, dict[str, Any]] = {
    "-p tcp -s 10.0.0.10 -d 198.51.100.10 --sport 10000 --dport 1000": _HOST | _TUPLE | _PORT,
    "-s 10.0.0.10": _HOST,
    "-s 10.0.0.8/29": {"src": ip_network("10.0.0.8/29")},
    "-p tcp --dport 1000": _PORT,
}
"""Each filter as arguments of conntrack(8) and as the fields of a `Filter`."""


def measure_conntrack(entries: int) -> list[dict[str, Any]]:
    """Time deletions from a table of `entries` flows in a private namespace; one row per filter.

    nf_conntrack_max is raised for the duration if it is too low."""
    if shutil.which("conntrack") is None:
        raise StateError("conntrack is missing: apt-get install conntrack")
    with ExitStack() as stack:
        if int(limit := sysctl.read(_TABLE_LIMIT)) < entries:
            sysctl.write(_TABLE_LIMIT, str(entries))
            stack.callback(sysctl.write, _TABLE_LIMIT, limit)
        with empty_namespace() as namespace, entered(namespace):
            return list(_time_deletions(entries))


def _time_deletions(entries: int) -> Iterator[dict[str, Any]]:
    """Fill the current namespace's table, and yield both tools' best deletion time per filter."""
    with RequestSocket() as requests, closing(LocalConntrackTable(gather())) as table:

        def insert(messages: list[bytes]) -> None:
            if any(requests.execute(messages)):
                raise StateError("cannot insert the flows: the table is full or still has them")

        insert(list(flow_requests(entries)))
        for arguments, fields in CASES.items():
            matching = [build_create(entry) for entry in find(table, Filter(**fields))]
            ours = []
            conntrack_times_s = []
            for _ in range(ROUNDS):
                began = time.perf_counter()
                table.delete([entry.key for entry in find(table, Filter(**fields))])
                ours.append(time.perf_counter() - began)
                insert(matching)
                began = time.perf_counter()
                null = subprocess.DEVNULL
                subprocess.call(["conntrack", "-D", *arguments.split()], stdout=null, stderr=null)
                conntrack_times_s.append(time.perf_counter() - began)
                insert(matching)
            yield {
                "filter": arguments,
                "deleted": len(matching),
                "hafw_ms": round(1e3 * min(ours), 1),
                "conntrack_ms": round(1e3 * min(conntrack_times_s), 1),
                "ratio": min(ours) / min(conntrack_times_s),
            }


@click.command()
@option("--entries", click.IntRange(1000, 2_000_000), 500_000, "Flows in the table.")
@format_option
def main(entries: int, fmt: str) -> None:
    """Measure how fast `hafwctl conntrack delete` is, against `conntrack -D`.

    Reports the best of three runs on one table in a private namespace, without hafwctl's startup
    time and without replicas. nf_conntrack_max is raised meanwhile if it is too low.
    """
    with ended_by_sigterm():
        click.echo(render(measure_conntrack(entries), fmt), nl=False)
