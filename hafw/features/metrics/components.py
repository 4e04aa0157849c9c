"""Collect hafwd's metrics for hafw-webd to serve, and push them to Graphite. Shell.

Nothing is collected while nobody asks. However many clients ask, the metrics are collected at most
once in `FRESH_S`.
"""

from __future__ import annotations

import asyncio
import os
import re
import socket
import time
import zlib
from collections.abc import Awaitable, Callable
from contextlib import ExitStack

import structlog

from hafw.base.conditions import Condition, hafwd
from hafw.config.metrics import GraphiteConfig
from hafw.config.model import ClusterConfig
from hafw.features.metrics.catalogue import (
    MetricTables,
    Samples,
    exposition,
    metric_tables,
    samples_of,
)
from hafw.features.metrics.rules import RuleCounters
from hafw.kernel.counters import conntrack_failures, conntrack_size, device_counts
from hafw.kernel.nft.tables import open_query_socket
from hafw.runtime.component import (
    Component,
)
from hafw.runtime.context import NodeContext
from hafw.status.facts import NodeFacts
from hafw.status.rows import build_tables

FRESH_S = 0.9
PUSH_S = 5.0
"""The timeout of a push, for each address of the host."""


class MetricsExporter(Component):
    """The component that collects the metrics on demand, and pushes them to Graphite."""

    def __init__(
        self,
        config: ClusterConfig,
        node: str,
        facts: Callable[[], Awaitable[NodeFacts]],
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        self._config = config
        self._node = node
        self._facts = facts
        self._log = log
        self._error = ""
        self._lock = asyncio.Lock()
        self._samples: Samples = []
        self._collected: tuple[float, MetricTables] = 0.0, {}
        self._page = b""
        self._fresh_until = 0.0
        self._netlink: socket.socket | None = None
        self._rules: RuleCounters | None = None

    async def run(self) -> None:
        """Push to Graphite and read rule counters, until cancelled."""
        metrics = self._config.metrics
        with ExitStack() as stack:
            async with asyncio.TaskGroup() as tasks:
                if self._config.nodes[self._node].role == "gateway":
                    self._netlink = stack.enter_context(open_query_socket())
                    if metrics.rules_max:
                        netlink = stack.enter_context(open_query_socket())
                        self._rules = RuleCounters(netlink, metrics.rules_max)
                        tasks.create_task(self._rules.run())
                if metrics.graphite:
                    tasks.create_task(self._push(metrics.graphite))
                await asyncio.Future()

    def conditions(self) -> list[Condition]:
        """Return a warning while Graphite is unreachable."""
        return [hafwd.METRICS_FAILED(error=self._error)] if self._error else []

    async def page(self) -> bytes:
        """Return the metrics in Prometheus's text format, collected at most `FRESH_S` ago."""
        async with self._lock:
            if time.monotonic() >= self._fresh_until:
                tables = await self._tables()
                collected_at = time.time()
                self._samples = samples_of(tables)
                self._collected = (collected_at, tables)
                self._page = exposition(self._config.name, self._node, self._samples).encode()
                self._fresh_until = time.monotonic() + FRESH_S
        return self._page

    async def tables(self) -> tuple[float, MetricTables]:
        """Return the Unix time at which `page` was collected, and the tables behind it."""
        await self.page()
        return self._collected

    async def _tables(self) -> MetricTables:
        """Return the status tables, extended by interface, conntrack and rule counters."""
        facts = await self._facts()
        counts = device_counts()
        tables = metric_tables(build_tables(self._config, facts))
        tables["segments"] = [
            {"segment": name, **counts[port.device]._asdict()}
            for name, port in self._config.nodes[self._node].segments.items()
            if port.device in counts
        ]
        if self._netlink:
            sizes = {which: conntrack_size(which) for which in ("count", "max")}
            tables["conntrack"] = [sizes | conntrack_failures(self._netlink)]
        if self._rules and (policy := facts.policy):
            tables |= await self._rules.tables((policy.hash, policy.generation, policy.state))
        return tables

    async def _push(self, graphite: GraphiteConfig) -> None:
        """Send the metrics to Graphite at the configured interval, until cancelled."""
        prefix = f"{graphite.prefix}.{self._config.name}.{self._node}"
        while True:
            await asyncio.sleep(
                graphite.each_s - time.time() % graphite.each_s
            )  # One push per Graphite slot.
            await self.page()
            try:
                await push(
                    graphite.host, graphite.port, plaintext(prefix, self._samples, time.time())
                )
                self._error = ""
            except OSError as error:
                self._record_failure(graphite, error)

    def _record_failure(self, graphite: GraphiteConfig, error: OSError) -> None:
        """Store an error of Graphite for the status, and log it if it is new."""
        why = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror
        text = (
            f"Graphite at {graphite.host} port {graphite.port} is unreachable "
            f"({why or 'no answer'}): start it, or correct metrics.graphite"
        )
        if text != self._error:
            self._log.warning("metrics_failed", error=f"metrics: {text}")
        self._error = text


# ---- Send metrics in Graphite's plaintext protocol ----------------------------------------------
# Each push connects once; nothing is queued.


def plaintext(prefix: str, samples: Samples, at_s: float) -> bytes:
    """Encode samples as Graphite lines. A path is the prefix, the metric's name and its labels."""
    return "".join(
        f"{'.'.join([prefix, metric.name.removeprefix('hafw_'), *map(_path_component, labels)])}"
        f" {value} {int(at_s)}\n"
        for metric, series in samples
        for labels, value in series
    ).encode()


def _path_component(text: str) -> str:
    """Turn a label's value into a safe path component. Different values stay different."""
    word = re.sub(r"[^A-Za-z0-9_-]+", "_", text)[:64]
    return word if text and word == text else f"{word}-{zlib.crc32(text.encode()):08x}"


async def push(host: str, port: int, lines: bytes) -> None:
    """Send lines to Graphite over TCP, trying each address of the host. Raises OSError."""
    loop = asyncio.get_running_loop()
    # The lookup has no timeout: its thread would keep running, and hafwd has few threads.
    found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    for way in found:
        try:
            with socket.socket(way[0]) as sending:
                sending.setblocking(False)
                async with asyncio.timeout(PUSH_S):
                    await loop.sock_connect(sending, way[4])
                    await loop.sock_sendall(sending, lines)
            return
        except OSError:
            if way is found[-1]:
                raise


def add_to(node: NodeContext, facts: Callable[[], Awaitable[NodeFacts]]) -> MetricsExporter:
    """Collect this node's metrics."""
    return node.add(MetricsExporter(node.config, node.name, facts, node.log))
