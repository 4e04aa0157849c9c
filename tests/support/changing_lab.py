"""A lab whose cluster.yaml changes under traffic, with checks of what must not be disturbed."""

import json
import os
import signal
import sys
from contextlib import closing, contextmanager
from pathlib import Path

from cluster.gate.deadlines import GateReader
from hafw.base.durable import write_atomically
from hafw.base.process.instance import running_pid
from hafw.config.attraction import group_interfaces
from hafw.config.running import recorded_config
from hafw.lab.files import lab_directory
from hafw.lab.probes.plan import ProbeSet, lab_addresses, plan_probes
from hafw.lab.probes.record import lost_reason
from tests.support.commands import hafwctl
from tests.support.config_edits import edited
from tests.support.config_series import LOG, START
from tests.support.local_revisions import store_locally
from tests.support.network import on
from tests.support.own_lab import FOLDER, own_lab
from tests.support.site import Site
from tests.support.waiting import wait_for

POLICY = (FOLDER / "policy.yaml").read_text()
DMZ_HOST = ("198.18.3.10", "2001:db8:3::10")
"""The server's addresses on a network that is wired, but is no segment at the start."""


def text_of(config):
    return json.dumps(config.model_dump(mode="json", exclude_defaults=True), indent=2)


def _wire():
    """Add the interfaces and addresses that the edits of `config_series` name."""
    on("sw", "ip link add dmz up type bridge mcast_snooping 0")
    hosts = [(f"gw{n}", device, n) for n in (1, 2) for device in (0, 1)]
    for host, device, n in (*hosts, ("server", 0, 10)):
        name, net = f"dmz{device}", 3 + device
        on(
            "sw",
            f"ip link add {host}-{name} up master dmz type veth peer {name} netns hafw-{host}",
        )
        on(
            host,
            f"ip link set {name} up; ip address add 198.18.{net}.{n}/24 dev {name};"
            f"ip address add 2001:db8:{net}::{n}/64 dev {name} nodad",
        )
    on(
        "server",
        "ip route add 192.0.2.10 via 198.18.3.254;ip route add 2001:db8:1::10 via 2001:db8:3::fe",
    )
    for n in (1, 2):
        on(f"gw{n}", "ip link add tunnel1 type veth peer tunnel2")
        on("gw2", f"ip address add 192.0.2.10{n}/24 dev lan0")
        on("gw2", f"ip address add 203.0.113.14{n}/25 dev sync1")


class ChangingLab(Site):
    """A running lab with verified flows through NAT, in both directions and families."""

    def __init__(self, lab, probes):
        super().__init__(lab)
        self.probes, self.config = probes, lab.config
        self.nodes = tuple(lab.config.nodes)

    @property
    def gateways(self):
        """The gateways that the lab was built with, even if its file names more by now."""
        return tuple(name for name in self.lab.gateways if name in self.nodes)

    def write(self, config, directory=None):
        """Write a cluster.yaml, and a policy that has a zone for each of its segments."""
        directory = directory or lab_directory()
        has_dmz = "dmz" in config.nodes["gw1"].segments
        policy = POLICY.replace("zones:\n", "zones:\n  dmz: [dmz]\n") if has_dmz else POLICY
        if config.shards:
            vips = json.dumps([str(vip) for vip in config.groups["main"].vips["wan"]])
            policy = policy.replace("- on: wan\n", f"- on: wan\n      vip: {vips}\n")
        write_atomically(directory / config.policy, policy.encode(), mode=0o644)
        write_atomically(directory / "cluster.yaml", text_of(config).encode(), mode=0o644)

    def switch(self, config, nodes=None):
        """Have some nodes, or all, take a configuration by SIGUSR2, and wait until they have."""
        self.write(config)
        for node in nodes or self.nodes:
            self.begin_switch(node)
        self.wait_until_taken(config, nodes)

    def begin_switch(self, node):
        """Have one node begin to take the files that `write` has written."""
        paths = self.lab.paths(node)
        policy = self.lab.config_file.with_name(self.lab.config.policy)
        store_locally(paths, self.lab.config_file, policy if node != "wit" else None)
        os.kill(self.lab.pids(node)["hafwd"], signal.SIGUSR2)

    def wait_until_taken(self, config, nodes=None):
        for node in nodes or self.nodes:
            paths = self.lab.paths(node)
            wait_for(
                f"{node} has taken the file",
                lambda paths=paths: (
                    recorded_config(paths, "hafwd") == config
                    and not (paths.run / "switching").exists()
                ),
                60,
            )
        self.config = config

    def pids(self, *daemons):
        paths = self.lab.paths
        return {(n, at): running_pid(paths(n), at) for n in self.nodes for at in daemons}

    def undisturbed(self):
        """Return a value that a restart of a node, or a lapse of main's lease, would change."""
        terms = []
        for node in self.gateways:
            with closing(GateReader.open(self.lab.paths(node))) as gate:
                terms.append(gate.term(1))
        return self.pids("hafwd", "leased", "roled"), terms

    def commands_run(self):
        return Path(LOG).read_text().splitlines()

    def pings(self, *addresses):
        for address in addresses:
            wait_for(
                f"{address} answers",
                lambda at=address: not self.execute("client", "ping", "-c1", "-W1", at)[0],
            )

    def check_kernels(self):
        """Assert that each gateway has exactly the configured group interfaces and VIPs."""
        for node in self.gateways:
            found = {
                device["ifname"]: {
                    f"{at['local']}/{at['prefixlen']}" for at in device["addr_info"]
                }
                for device in json.loads(on(node, "ip -json address show up type macvlan"))
                if "ifname" in device
            }
            assert found == {at.name: at.addresses for at in group_interfaces(self.config, node)}

    def check_flows(self):
        """Assert that every connection goes on."""
        before = self.probes.snapshot().flows

        def lost():
            now = self.probes.snapshot().flows
            reasons = (lost_reason(before[n], now[n], exchanges=5, bound_s=20) for n in before)
            return list(filter(None, reasons))

        wait_for(lambda: f"all flows go on: {lost()}", lambda: not lost(), 20)

    def check_no_packet_was_lost(self):
        """Stop the probes, and assert that every datagram and ping was answered."""
        self.probes.final()

        def lost():
            flows = self.probes.snapshot().flows
            counts = ((at, flows[at.spec.flow]) for at in self.probes.probes if not at.is_tcp)
            return {
                (at.name, at.spec.family): (flow.sent - flow.exchanges, flow.missing_ns[:3])
                for at, flow in counts
                if flow.sent != flow.exchanges
            }

        wait_for(lambda: f"all are answered: {lost()}", lambda: not lost(), 2)

    def check_healthy(self):
        self.lab.wait_ready(60)

        def problems():
            return json.loads(hafwctl("status", "--json").stdout)["problems"]

        wait_for(lambda: f"no problems: {problems()}", lambda: not problems(), 40)


def _print_logs(lab):
    for node in lab.config.nodes:
        files = [lab_directory() / f"{node}.hafwd.log", *lab.paths(node).run.glob("*.log")]
        for file in files:
            lines = file.read_text().splitlines()[-60 if "hafwd" in file.name else -15 :]
            sys.stdout.write(f"==== {file}\n" + "".join(f"{line[:500]}\n" for line in lines))


@contextmanager
def changing_lab(folder, kinds, *edits, config=None, wire=_wire):
    """Yield a `ChangingLab` with these kinds of probes. The logs are printed on a failure."""
    with own_lab(folder, "", cluster=text_of(config or edited(START, *edits))) as lab:
        wire()
        addresses = lab_addresses(lab.config)
        probes = ProbeSet(
            lambda host, argv, options: lab.spawn(host, argv, **options),
            addresses,
            plan_probes(addresses, octets_s=0, kinds=frozenset(kinds)),
        )
        with closing(probes):
            try:
                cluster = ChangingLab(lab, probes)
                cluster.pings(*(at.server for at in addresses))
                probes.start()
                cluster.check_flows()
                yield cluster
            except BaseException:
                _print_logs(lab)
                raise
