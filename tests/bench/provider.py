"""Measure the outage after a power cut on a DHCP line with a prefix, beside that with a fixed VIP.

Both are the reference site with the default timers, strict TCP and NAT for IPv4. The two sites
take turns, and the provider's DHCP servers are stopped before the first cut. In every other cut,
only the Internet side sends, so no forwarded packet shows the switch where the MAC has gone.
"""

import json
import os
import platform
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, closing
from pathlib import Path

import click

from hafw.lab.machine import require_machine
from hafw.lab.probes.plan import WAN_PORT, Addresses, ProbeSet, plan_probes
from hafw.lab.probes.record import lost_reason, outage_ns
from hafw.lab.timeouts import wait_until
from tests.bench import harness
from tests.site.features import LINE_NAME, files_of
from tests.site.model import DHCP, PROVIDER, State
from tests.site.network import PROGRAMS, Network, namespace_of
from tests.site.paths import INTERNET, LAN, LINE, delegated_host
from tests.site.runner import Site

FIXED, LEASED = "fixed VIP", "DHCP line"
SITES = {FIXED: frozenset(), LEASED: frozenset({"provider", "provider-dhcp", "provider-prefix"})}
TURNS = (FIXED, LEASED, LEASED, FIXED)
"""With this order, a steady change of the machine's load favours neither site."""
TRAFFIC = {
    "both sides send": frozenset(
        {"snat udp", "snat tcp-echo", "snat tcp-idle", "snat tcp-down", "dnat tcp-echo"}
    ),
    "only the Internet sends": frozenset({"dnat udp", "snat tcp-idle"}),
}
HOSTS = {"client": LAN.host, "server": INTERNET.host}
AIM = 1.5
OCTETS_S = 200_000
READY_S = 60
ALIVE_S = 5
REPLICATION_S = 0.5
UNDISTURBED_S = 0.6
"""How long the benchmark itself stays idle after a cut."""


def texts_of(features):
    """Return a site's files, with the default timers and a way in for the probes."""
    files = files_of(features)
    del files.cluster["lease"], files.cluster["sync"]
    forward = files.policy["nat"]["dnat"][0] | {"ports": [WAN_PORT], "to": LAN.address(4)}
    files.policy["nat"]["dnat"].append(forward)
    files.add_rule(LINE_NAME, "lan", "accept", source="::/0", tcp=WAN_PORT, udp=WAN_PORT)
    return {"cluster.yaml": json.dumps(files.cluster), "policy.yaml": json.dumps(files.policy)}


def addresses_of(features):
    """Return the addresses of the probes. IPv6 has no NAT."""
    host4 = LAN.address(4)
    host6 = (delegated_host("lan") if features else LAN).address(6)
    return (
        Addresses(4, host4, INTERNET.address(4), host4, LINE.address(4)),
        Addresses(6, host6, INTERNET.address(6), host6, host6),
    )


def spawn(host, argv, options):
    return subprocess.Popen([*harness.nsenter(namespace_of(HOSTS[host])), *argv], **options)


class Results:
    """The outages in ms by site, traffic and IP version, and the connections by site."""

    def __init__(self):
        self.outages_ms = defaultdict(list)
        self.connections = Counter()
        self.lost = defaultdict(list)

    def figures(self):
        for traffic in TRAFFIC:
            for family in (4, 6):
                own, floor = (self.outages_ms[name, traffic, family] for name in (LEASED, FIXED))
                for label, summary in (("median", statistics.median), ("worst", max)):
                    yield harness.ratio_figure(
                        f"outage, IPv{family}, {traffic}: {label} of {len(own)}",
                        LEASED, summary(own), "ms", summary(floor), aim=f"{AIM}",
                    )  # fmt: skip
        for name in SITES:
            unit = f"of {self.connections[name]}"
            yield harness.Figure("lost connections", name, len(self.lost[name]), unit, aim="0")


class Turn:
    """A series of power cuts on one running site."""

    def __init__(self, name, stack, results):
        self._name = name
        self._results = results
        self._state = State(SITES[name])
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="hafw-site-")))
        self._network = stack.enter_context(closing(Network(self._state, folder, PROGRAMS)))
        self._site = Site(self._network, stack, lambda _text: None)

    def start(self):
        network = self._network
        network.build()
        network.follow(self._state)
        self._site.create_keys()
        for machine in network.machines.values():
            for file, text in texts_of(self._state.features).items():
                (machine.etc / file).write_text(text)
            machine.start_hafwd()
        self._await_holder()
        if self._name == LEASED:
            harness.wait_for("the prefix", lambda: network.preferred()["lan"], READY_S, poll_s=0.2)
            network.provider.await_grant(4, self._state.lease)
            self._state = self._state.with_fault("halt", PROVIDER, DHCP)
            self._site.follow(self._state)

    def _await_holder(self):
        """Return the ACTIVE gateway, once both gateways promise to survive any loss."""
        statuses = {}

        def is_ready():
            statuses.update({name: self._site.status(name) for name in self._state.gateways})
            return all(status and status["survives_any_loss"] for status in statuses.values())

        def reasons():
            return (
                f"the promise: {[status and status['survival'] for status in statuses.values()]}"
            )

        harness.wait_for(reasons, is_ready, READY_S, poll_s=0.3)
        return statuses["gw1"]["groups"][0]["holder"]

    def cut(self, traffic):
        """Open flows, cut the ACTIVE gateway's power, and boot that gateway again."""
        addresses = addresses_of(self._state.features)
        probes = plan_probes(addresses, octets_s=OCTETS_S, kinds=TRAFFIC[traffic])
        with closing(ProbeSet(spawn, addresses, probes)) as agents:
            self._await_holder()
            agents.start()
            if stalled := self._stalled(agents):
                sys.exit(f"{self._name}, before a cut: {stalled[0]}")
            time.sleep(REPLICATION_S)
            off = self._state.with_fault("off", self._await_holder())
            agents.forget()
            cut_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
            self._network.drop_frames(off)
            time.sleep(UNDISTURBED_S)
            self._await_answers(agents)
            after = agents.snapshot()
            self._site.follow(off)
            self._results.lost[self._name] += self._stalled(agents)
        self._site.follow(self._state)
        self._results.connections[self._name] += len(probes)
        for probe in probes:
            if probe.spec.kind == "udp":
                outage_ms = outage_ns(after.flows[probe.spec.flow], cut_ns, after.taken_ns) / 1e6
                self._results.outages_ms[self._name, traffic, probe.spec.family].append(outage_ms)

    def _await_answers(self, agents):
        """Wait for the UDP flows, without waking the idle connections."""
        since_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        numbers = [probe.spec.flow for probe in agents.probes if probe.spec.kind == "udp"]

        def are_answered():
            flows = agents.snapshot().flows
            return all(flows[number].last_ns > since_ns for number in numbers)

        wait_until(ALIVE_S, are_answered, poll_s=0.05)

    def _stalled(self, agents):
        """Return a reason for each flow that makes no progress, although it is asked to."""
        before = agents.snapshot().flows

        def reasons():
            agents.exchange()
            after = agents.snapshot().flows
            found = []
            for probe in agents.probes:
                reports = before[probe.spec.flow], after[probe.spec.flow]
                if why := lost_reason(*reports, exchanges=probe.exchanges_min, bound_s=ALIVE_S):
                    found.append(f"IPv{probe.spec.family} {probe.name}: {why}")
            return found

        return [] if wait_until(ALIVE_S, lambda: not reasons(), poll_s=0.1) else reasons()


@click.command()
@click.option("--cuts", type=click.IntRange(1), default=2, help="Cuts for each traffic and turn.")
def main(cuts):
    """Measure power cuts on a DHCP line with a prefix, beside a fixed VIP (3 minutes)."""
    require_machine()
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    results = Results()
    load = harness.load_average()
    for name in TURNS:
        sys.stderr.write(f"{name}\n")
        with ExitStack() as stack:
            turn = Turn(name, stack, results)
            turn.start()
            for traffic in list(TRAFFIC) * cuts:
                turn.cut(traffic)
    loads = load, harness.load_average()
    title = harness.describe_machine(platform.release(), harness.cpu_count(), loads)
    lost = [f"{name} lost {why}" for name, reasons in results.lost.items() for why in reasons]
    sys.stdout.write(harness.render_figures(title, results.figures(), *lost, baseline=FIXED))
    sys.exit(1 if lost else 0)
