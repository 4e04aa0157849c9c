"""Test that gateways with 40 segments on a trunk stay well below the limit of ARP inspection."""

import json
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from hafw.base.frames import ARP_MARK, ARP_SENDER, ARP_TARGET
from hafw.lab.namespaces import namespace_of
from tests.support.arp_meter import ArpMeter, busiest_second, describe
from tests.support.commands import well
from tests.support.network import on
from tests.support.own_lab import FOLDER, READY_S, own_lab
from tests.support.site import Site
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.usefixtures("lab_alone"),
    pytest.mark.gate("lab"),
    pytest.mark.timeout(600),
]

PEAK_MAX = 12
"""The budget's ten frames, and the kernel's ARP for the other gateway."""
SEGMENTS = ["lan", *(f"v{number}" for number in range(2, 40)), "wan"]
VIRTUAL_MAC = "00:00:5e:00:01:01"


class Trunks(Site):
    """A lab in which all segments of a gateway count as one port."""

    def __init__(self, lab, meter):
        super().__init__(lab)
        self.meter = meter

    def check(self, situation, *nodes):
        for node in nodes or self.gateways:
            busiest = busiest_second(self.meter.frames(node))
            print(f"{situation}: {node} has sent up to {len(busiest)} ARP frames in a second")  # noqa: T201
            assert len(busiest) <= PEAK_MAX, f"{situation}, {node}:\n{describe(busiest)}"
            self.meter.forget(node)

    def wait_announced(self, node):
        """Wait until a holder has broadcast a gratuitous ARP for each IPv4 VIP."""
        vips = self.lab.config.groups["main"].vips.values()
        wanted = {vip.packed for of in vips for vip in of if vip.version == 4}

        def missing():
            return wanted - {
                frame[ARP_TARGET:]
                for _, frame in self.meter.frames(node)
                if frame[0] == 0xFF and frame[ARP_SENDER:ARP_MARK] == frame[ARP_TARGET:]
            }

        wait_for(lambda: f"{node} has not announced {missing()}", lambda: not missing(), 40)

    def cut_power(self, node):
        self.lab.silence(node)
        self.lab.power_off(node)

    def learnt_ports(self):
        entries = json.loads(on("sw", "bridge -j fdb show"))
        return {entry["ifname"] for entry in entries if entry["mac"] == VIRTUAL_MAC}


@contextmanager
def trunk_lab(folder, settings=(), **group):
    cluster = YAML(typ="safe").load(FOLDER / "cluster.yaml")
    cluster |= {"lease": {"heartbeat_ms": 100, "lease_ms": 1000}, "damping": {"losses": 0}}
    cluster |= dict(settings)
    main = cluster["groups"]["main"]
    main |= group
    main["vips"]["lan"] += [f"192.0.2.{number}" for number in range(220, 240)]
    for number, name in enumerate(SEGMENTS[1:-1], 2):
        main["vips"][name] = [f"198.18.{number}.254"]
        for node in (1, 2):
            port = {"device": f"{name}0", "addresses": [f"198.18.{number}.{node}/24"]}
            cluster["nodes"][f"gw{node}"]["segments"][name] = port
    policy = {
        "zones": {"lan": SEGMENTS[:-1], "wan": ["wan"]},
        "rules": [{"from": "lan", "to": "any", "action": "accept"}],
    }
    with (
        own_lab(folder, "", json.dumps(policy), json.dumps(cluster)) as lab,
        closing(ArpMeter(namespace_of("sw"), lambda at, _: at[:-1] in SEGMENTS)) as meter,
    ):
        yield Trunks(lab, meter)


def test_a_move_a_command_a_power_cut_and_a_start(tmp_path):
    with trunk_lab(tmp_path) as site:
        first = site.active()
        second = site.backup()
        for daemon in ("leased", "syncd", "probed"):
            pid = site.lab.paths(first).pid(daemon).read_text().strip()
            assert "arp-budget" in Path(f"/proc/{pid}/maps").read_text(), daemon
        site.move(second)
        assert site.learnt_ports() == {f"{second}-{name}0" for name in SEGMENTS}
        site.wait_announced(second)
        site.check("a move")
        well("set", "add", "blocked", "192.0.2.10", "192.0.2.64/27")
        site.check("a block")
        site.cut_power(second)
        site.wait_announced(first)
        site.check("a power cut", first)
        site.meter.forget(second)
        site.lab.heal_all()  # Its kernel answers before its daemons run, as at a boot.
        site.lab.start(second)
        site.lab.wait_ready(READY_S)
        site.wait_healthy()
        site.check("a start")


def test_a_takeover_without_a_majority_and_with_the_cards_macs(tmp_path):
    with trunk_lab(tmp_path, {"quorum": "take-over"}, own_mac=SEGMENTS) as site:
        first = site.active()
        second = site.backup()
        on(second, "ip neighbour replace 192.0.2.10 lladdr 02:00:00:00:00:10 nud stale dev lan0")
        site.lab.power_off("wit")
        site.cut_power(first)
        site.wait_announced(second)
        site.check("a look", second)
