"""hafwctl drill bench-conntrack: what it takes to delete some flows of a large table."""

from __future__ import annotations

import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from ipaddress import ip_network
from typing import Any

import click

from hafw.cli.bench.measuring import ended_by_sigterm
from hafw.cli.show.render import format_option, render
from hafw.errors import StateError

ROUNDS = 3
_HOST = {"src": ip_network("10.0.0.10")}
_TUPLE = {"dst": ip_network("198.51.100.10"), "sport": range(10000, 10001)}
_PORT = {"proto": (6,), "dport": range(1000, 1001)}
CASES: dict[str, dict[str, Any]] = {
    "-p tcp -s 10.0.0.10 -d 198.51.100.10 --sport 10000 --dport 1000": _HOST | _TUPLE | _PORT,
    "-s 10.0.0.10": _HOST,
    "-s 10.0.0.8/29": {"src": ip_network("10.0.0.8/29")},
    "-p tcp --dport 1000": _PORT,
}
"""As `conntrack` takes it, and as a `Filter`."""


@click.command("bench-conntrack")
@click.option(
    "--entries",
    type=click.IntRange(1000, 2_000_000),
    default=500_000,
    show_default=True,
    help="In the table.",
)
@format_option
def bench_conntrack(entries: int, fmt: str) -> None:
    """Measure how `hafwctl conntrack delete` finds and deletes flows, beside `conntrack -D`.

    In one table of a namespace of its own: without hafwctl's start, and without replicas. The best
    of three. nf_conntrack_max is raised meanwhile if it is too low.
    """
    from hafw.kernel import sysctl
    from hafw.kernel.netns import empty_namespace, entered

    if shutil.which("conntrack") is None:
        raise StateError("conntrack is missing: apt-get install conntrack")
    with ended_by_sigterm(), ExitStack() as stack:
        most = "net/netfilter/nf_conntrack_max"
        if int(before := sysctl.read(most)) < entries:
            sysctl.write(most, str(entries))
            stack.callback(sysctl.write, most, before)
        with empty_namespace() as apart, entered(apart):
            click.echo(render(list(_measure(entries)), fmt), nl=False)


def _measure(entries: int) -> Iterator[dict[str, Any]]:
    from hafw.lab.bench.tools import flow_requests
    from sync.codecs import gather
    from sync.conntrack.requests import build_create
    from sync.conntrack.selection import Filter, find
    from sync.conntrack.sockets import RequestSocket
    from sync.conntrack.table import Table

    with RequestSocket() as requests, closing(Table(gather())) as table:

        def put(wanted: list[bytes]) -> None:
            if any(requests.execute(wanted)):
                raise StateError("the table does not take the flows, or some were not deleted")

        put(list(flow_requests(entries)))
        for words, fields in CASES.items():
            again = [build_create(entry) for entry in find(table, Filter(**fields))]
            ours, theirs = [], []
            for _ in range(ROUNDS):
                began = time.perf_counter()
                table.delete([entry.key for entry in find(table, Filter(**fields))])
                ours.append(time.perf_counter() - began)
                put(again)
                began, quiet = time.perf_counter(), subprocess.DEVNULL
                subprocess.call(["conntrack", "-D", *words.split()], stdout=quiet, stderr=quiet)
                theirs.append(time.perf_counter() - began)
                put(again)
            yield {
                "filter": words,
                "deleted": len(again),
                "hafw_ms": round(1e3 * min(ours), 1),
                "conntrack_ms": round(1e3 * min(theirs), 1),
                "ratio": min(ours) / min(theirs),
            }
