"""Measure one setup after the other, each in a lab of its own. Shell.

Cost at rest, sessions through cuts, outages as `bench-failover` times them, cost under load. The
load comes last, so that no takeover has its leftovers to carry. What goes wrong in one part is
noted, and the next one is tried.
"""

from __future__ import annotations

import os
import platform
import random
import re
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path

from hafw.errors import HafwError, RefusedError, StateError
from hafw.lab.bench.failover import SYSTEMS, Plan, SystemSpec
from hafw.lab.bench.failover_run import WHOLE_BOUND_S, Part, Say
from hafw.lab.bench.failover_systems import (
    Cluster,
    Keepalived,
    find_keepalived,
    libraries,
    running,
)
from hafw.lab.bench.systems import require_conntrackd
from hafw.lab.bench.tools import cpu_ns, pss_bytes
from hafw.lab.drills.faults import Sight
from hafw.lab.lab import Lab
from hafw.lab.namespaces import call_in, namespace_of
from hafw.lab.patience import wait_until
from hafw.lab.peers.rival import DefaultPair, TunedPair
from hafw.lab.peers.sessions import BOUND_S, Check, Sessions
from hafw.lab.peers.table import Column, Cost, Fate, PeersReport
from hafw.lab.probes.plan import lab_addresses

SETUPS: dict[str, tuple[SystemSpec, type[Keepalived]]] = {
    "hafw-default": (SYSTEMS["hafw-default"], Keepalived),
    "hafw-best": (SYSTEMS["hafw-fast"], Keepalived),
    "peer-default": (SYSTEMS["keepalived-1s"], DefaultPair),
    "peer-tuned": (SYSTEMS["keepalived-100ms"], TunedPair),
    "peer-best": (SYSTEMS["keepalived-10ms"], TunedPair),
}
EACH_KIND = 5
"""Sessions of a kind in a round."""
RATE = 1000
SETTLE_S = 1.5
"""For either system to replicate, and to finish what a start or a takeover began."""
BUSY_S = 0.05


def new_report(names: Sequence[str]) -> PeersReport:
    """Raises StateError if a program is missing: better now than after two minutes."""
    versions = [f"hafw {version('hafw')}"]
    if any(SETUPS[name][0].advert_ms for name in names):
        for program in (find_keepalived(), require_conntrackd()):
            said = subprocess.run(
                [program, "-v"], env={"LD_LIBRARY_PATH": libraries(program)}, text=True,
                stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False,
            ).stdout  # fmt: skip
            if not (found := re.search(r" v(\d+(\.\d+)+)", said)):
                raise StateError(f"{program} does not run: {said.strip()[-200:]}")
            versions.append(f"{program.name} {found[1]}")
    started = datetime.now(UTC).isoformat(timespec="seconds")
    return PeersReport(started, platform.release(), os.cpu_count() or 0, ", ".join(versions))


def measure(name: str, say: Say, *, rounds: int, cuts_s: float, cost_s: float) -> Column:
    """Raises RefusedError if a lab is up."""
    spec, pair = SETUPS[name]
    column = Column(name, "hafw" if spec.timers else "keepalived + conntrackd", spec.words)

    @contextmanager
    def part(what: str) -> Iterator[None]:
        say(f"{name}: {what}")
        try:
            yield
        except RefusedError:
            raise
        except (HafwError, OSError) as error:
            column.problems.append(f"{what}: {error}")

    with part("its lab"), running(spec, lambda _: None, pair) as cluster:
        with part("at rest"):
            column.rest = _cost(cluster, 0, cost_s)
        for number in range(1, rounds + 1):
            with part(f"NAT and FTP through a cut, round {number}"):
                column.sessions += _round(cluster, spec)
        with part("timing cuts"), Part(Plan(), spec, "idle", cluster, lambda _: None) as timed:
            timed.run(cuts_s)
            result = timed.result()
            column.faults = result.faults
            column.problems += result.problems + result.flows_lost
            if result.own_dual_ms:
                column.problems.append(f"two gates were open for {result.own_dual_ms:g} ms")
        with part("under load"):
            column.load = _cost(cluster, RATE, cost_s)
        if isinstance(cluster, Keepalived):
            column.restarts = cluster.restarts()
    return column


def _settle(cluster: Cluster) -> None:
    for pause_s in (0, SETTLE_S):
        time.sleep(pause_s)
        if not wait_until(WHOLE_BOUND_S, lambda: not cluster.missing(), poll_s=0.02):
            raise StateError(f"not whole within {WHOLE_BOUND_S:g} s: {cluster.missing()}")


def _round(cluster: Cluster, spec: SystemSpec) -> list[Fate]:
    """New sessions, a cut, and the cut node's return."""
    lab, taken = cluster.lab, threading.Event()
    if any(at.tcp_loose or at.tcp_be_liberal for at in Sight(lab).strict("now")):
        raise StateError("TCP is not strict")

    def through_cut(fate: Fate, check: Check) -> None:
        # TCP doubles its pause, so it may wait as long again as the outage has lasted.
        bound_s = BOUND_S + 2 * spec.floor_ms / 1000
        while "busy" in fate.kind and not fate.takeover and not taken.wait(BUSY_S):
            fate.takeover = _why_lost(check, bound_s)
        taken.wait()
        fate.takeover = fate.takeover or _why_lost(check, BOUND_S)

    def once_back(fate: Fate, check: Check) -> None:
        fate.back = "" if fate.takeover else _why_lost(check, BOUND_S)

    with Sessions(lab_addresses(lab.config)[0]) as sessions:
        kinds = sessions.kinds()
        fates = [Fate(kind) for kind in kinds for _ in range(EACH_KIND)]
        checks = [kinds[fate.kind]() for fate in fates]
        with ThreadPoolExecutor(len(fates)) as pool:
            try:
                cut = pool.map(through_cut, fates, checks)
                time.sleep(random.uniform(0, spec.period_ms / 1000))
                _cut(cluster)
                taken.set()
                list(cut)
            finally:
                taken.set()
                lab.heal_all()
            _settle(cluster)
            list(pool.map(once_back, fates, checks))
    return fates


def _cut(cluster: Cluster) -> None:
    """Until a moment after the takeover: an idle flow does not speak in the midst of it."""
    _settle(cluster)
    node = next(iter(cluster.holders()), None)
    if node is None:
        raise StateError("no node holds the address")
    cluster.lab.silence(node)
    if not wait_until(WHOLE_BOUND_S, lambda: bool({*cluster.holders()} - {node}), poll_s=0.02):
        raise StateError(f"nobody took over from {node}")
    time.sleep(0.5)


def _why_lost(check: Check, bound_s: float) -> str:
    try:
        check(bound_s)
    except OSError as error:
        return error.strerror or "no answer"
    return ""


def _cost(cluster: Cluster, rate: int, seconds: float) -> Cost:
    """Under load only the sync links' bytes count: the segments carry the load itself."""
    lab = cluster.lab
    devices = ("sync",) if rate else ("sync", "lan", "wan")
    _settle(cluster)
    with Sessions(lab_addresses(lab.config)[0]) as sessions:
        began, before, sent, count = time.monotonic(), _of(lab, cpu_ns), _sent(lab, devices), 0
        if rate:
            count = sessions.load(rate, seconds)
        else:
            time.sleep(seconds)
        took_s = time.monotonic() - began
        used_ns = sum(ns - before.get(pid, 0) for pid, ns in _of(lab, cpu_ns).items())
        return Cost(
            cpu_percent=used_ns / took_s / 1e7,
            sent_bytes_s=(_sent(lab, devices) - sent) / took_s,
            memory_bytes=sum(_of(lab, pss_bytes).values()),
            connections_s=count / took_s,
        )


def _of(lab: Lab, read: Callable[[int], int]) -> dict[int, int]:
    """Of every process of every node."""
    found = {}
    for pid in (pid for node in lab.config.nodes for pid in lab.all_pids(node)):
        with suppress(StateError, OSError):  # It has ended.
            found[pid] = read(pid)
    return found


def _sent(lab: Lab, devices: tuple[str, ...]) -> int:
    read = Path("/proc/thread-self/net/dev").read_text
    lines = "".join(call_in(namespace_of(node), read) for node in lab.config.nodes).splitlines()
    return sum(
        int(at.partition(":")[2].split()[8]) for at in lines if at.lstrip().startswith(devices)
    )
