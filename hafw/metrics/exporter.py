"""Collect hafwd's metrics, serve them to Prometheus and push them to Graphite. Shell.

Nothing is collected while nobody asks. However many clients ask, the metrics are collected at most
once in `FRESH_S`.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack

import structlog

from hafw.conditions import Condition, hafwd
from hafw.config.metrics import LOOPBACK, GraphiteConfig, MetricsConfig
from hafw.config.model import ClusterConfig, listen_addresses
from hafw.kernel.counters import conntrack_failures, conntrack_size, device_counts
from hafw.kernel.nft.tables import open_query_socket
from hafw.metrics.catalogue import MetricTables, Samples, exposition, metric_tables, samples_of
from hafw.metrics.endpoint import Endpoint, open_listener
from hafw.metrics.graphite import plaintext, push
from hafw.metrics.rules import RuleCounters
from hafw.node.runtime.component import (
    Component,
)
from hafw.status.facts import NodeFacts
from hafw.status.rows import build_tables

FRESH_S = 0.9
LISTEN_AGAIN_S = 5.0


class MetricsExporter(Component):
    """The component that serves the Prometheus endpoint and pushes metrics to Graphite."""

    def __init__(
        self,
        config: ClusterConfig,
        node: str,
        facts: Callable[[], Awaitable[NodeFacts]],
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        self._config, self._node, self._facts, self._log = config, node, facts, log
        self._configured = config.metrics != MetricsConfig()
        self._endpoint = Endpoint(self.page)
        self._errors: dict[str, str] = {}
        self._lock = asyncio.Lock()
        self._samples: Samples = []
        self._page, self._fresh_until = b"", 0.0
        self._netlink: socket.socket | None = None
        self._rules: RuleCounters | None = None

    async def run(self) -> None:
        """Serve the endpoint, push to Graphite and read rule counters, until cancelled."""
        metrics = self._config.metrics
        with ExitStack() as stack:
            async with asyncio.TaskGroup() as tasks:
                if self._config.nodes[self._node].role == "gateway":
                    self._netlink = stack.enter_context(open_query_socket())
                    if metrics.rules_max:
                        netlink = stack.enter_context(open_query_socket())
                        self._rules = RuleCounters(netlink, metrics.rules_max)
                        tasks.create_task(self._rules.run())
                for address in listen_addresses(self._config, self._node):
                    tasks.create_task(self._listen(address, metrics.port))
                if metrics.graphite:
                    tasks.create_task(self._push(metrics.graphite))
                await asyncio.Future()

    def conditions(self) -> list[Condition]:
        """Return the errors as warnings, or as notes if cluster.yaml does not mention metrics."""
        kind = hafwd.METRICS_FAILED if self._configured else hafwd.DEFAULT_METRICS_FAILED
        return [kind(error=error) for error in self._errors.values()]

    async def page(self) -> bytes:
        """Return the metrics in Prometheus's text format, collected at most `FRESH_S` ago."""
        async with self._lock:
            if time.monotonic() >= self._fresh_until:
                self._samples = samples_of(await self._tables())
                self._page = exposition(self._config.name, self._node, self._samples).encode()
                self._fresh_until = time.monotonic() + FRESH_S
        return self._page

    async def _tables(self) -> MetricTables:
        """Return the status tables, extended by interface, conntrack and rule counters."""
        facts, counts = await self._facts(), device_counts()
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

    async def _listen(self, address: str, port: int) -> None:
        """Serve the Prometheus endpoint on one address, retrying until the port can be bound."""
        while True:
            try:
                listener = open_listener(address, port)
                break
            except OSError as error:
                if error.errno == errno.EAFNOSUPPORT and address in LOOPBACK:
                    return
                remedy = (
                    f"find the process that uses it (ss -ltnp sport = {port}), or change metrics "
                    "in cluster.yaml"
                )
                self._record_failure(
                    address, f"cannot listen at {address} port {port}", error, remedy
                )
            await asyncio.sleep(LISTEN_AGAIN_S)
        self._errors.pop(address, None)
        with listener:
            await self._endpoint.run(listener)

    async def _push(self, to: GraphiteConfig) -> None:
        """Send the metrics to Graphite at the configured interval, until cancelled."""
        prefix = f"{to.prefix}.{self._config.name}.{self._node}"
        while True:
            await asyncio.sleep(to.each_s - time.time() % to.each_s)  # One push per Graphite slot.
            await self.page()
            try:
                await push(to.host, to.port, plaintext(prefix, self._samples, time.time()))
                self._errors.pop("graphite", None)
            except OSError as error:
                what = f"Graphite at {to.host} port {to.port} is unreachable"
                self._record_failure(
                    "graphite", what, error, "start it, or correct metrics.graphite"
                )

    def _record_failure(self, key: str, what: str, error: OSError, remedy: str) -> None:
        """Store an error of one listener or of Graphite for the status, and log it if it is
        new.
        """
        why = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror
        text = f"{what} ({why or 'no answer'}): {remedy}"
        if text != self._errors.get(key):
            self._log.warning("metrics_failed", error=f"metrics: {text}")
        self._errors[key] = text
