"""Real syncds in their own namespaces, with two sync links and a fake leased.

    gw1, gw2 (, gw3) -- sync0, sync1 (, lan0) -- a switch namespace with a bridge for each

The segment `lan` is built only on request; its link number is `LAN`. The test puts flows into the
holder's table, decides who holds the group, and reads what syncd reports to leased. See
`syncd_flows` for the flows and `syncd_gateway` for the gateways.
"""

import os
from contextlib import ExitStack, contextmanager, suppress

import pytest

from hafw.base.paths import NodePaths
from tests.support.ct_namespaces import strict
from tests.support.network import Port, bridge, inside, namespaces
from tests.support.syncd_gateway import Gateway
from tests.support.waiting import wait_for

LAN = 2
"""The link number of the segment `lan`."""
LAN4, LAN6 = "192.0.2.{n}/24", "2001:db8:1::{n}/64"

CONFIG = """
name: syncd-test
nodes:
{nodes}
groups:
  main:
    index: 1
    vrid: 1
    order: [{order}]
    vips: {{{vip}wan: [198.51.100.254]}}
fast_path: {{enabled: false}}
sync: {{{sync}}}
"""
NODE = """  gw{n}:
    id: {n}
    segments:
      lan: {{device: lan0, addresses: [{lan}]}}
      wan: {{device: wan0, addresses: [198.51.100.{n}/24]}}
    links:
      sync0: {{device: sync0, address: 203.0.113.{n}/25}}
      sync1: {{device: sync1, address: 203.0.113.{m}/25}}
"""

# A nat chain keeps the translation hooks there; cluster traffic is not tracked.
GATEWAY_RULES = """
table inet gateway {
  chain translate { type nat hook postrouting priority srcnat; }
  chain from_peers { type filter hook prerouting priority raw; iifname "sync*" notrack
    iifname "lan*" notrack; }
  chain to_peers { type filter hook output priority raw; notrack; }
}
"""


class World:
    """The cluster under test."""

    def __init__(self, gateways, switch, config):
        self.gateways = gateways
        self.switch = switch
        self.config = config

    def __getitem__(self, number):
        return self.gateways[number - 1]

    def start(self):
        for gateway in self.gateways:
            gateway.launch()
        for gateway in self.gateways:
            gateway.wait_answers()

    def lead(self, number, counter, *, contiguous=False):
        """Tell all gateways that gateway `number` holds the group under a new epoch."""
        for gateway in self.gateways:
            if gateway.number == number:
                gateway.hold(counter, contiguous=contiguous)
            else:
                gateway.follow(counter, number)

    def wait_sessions(self):
        """Wait until each gateway has accepted the current session of every other one."""

        def accepted():
            found = [gateway.status() for gateway in self.gateways]
            sessions = {status.node_id: status.session for status in found if status}
            return all(found) and all(
                peer.session == sessions[peer.node_id] for status in found for peer in status.peers
            )

        wait_for("all sessions are accepted", accepted)

    def wait_equal(self, one, other, timeout_s=10.0):
        """Wait until two gateways have the same flows, with equal NAT, status and TCP state."""

        def view(gateway):
            return {
                key: (e.reply, e.status & 0x3F, e.tcp.state if e.tcp else None, e.mark & 0xFFFF)
                for key, e in gateway.table().items()
            }

        def equal():
            return view(self[one]) == view(self[other])

        try:
            wait_for(f"equal tables of gw{one} and gw{other}", equal, timeout_s)
        except AssertionError:
            a, b = view(self[one]), view(self[other])
            only_a, only_b = sorted(map(str, a.keys() - b)), sorted(map(str, b.keys() - a))
            differ = [(str(k), a[k], b[k]) for k in a.keys() & b.keys() if a[k] != b[k]]
            raise AssertionError(
                f"only gw{one}: {len(only_a)} {only_a[:3]}; only gw{other}: {len(only_b)} "
                f"{only_b[:3]}; differ: {len(differ)} {differ[:3]}; {self[other].status()}"
            ) from None

    def lose(self, link, percent):
        """Drop this share of the link's frames between the switch's ports."""
        self._rule(link, f"numgen random mod 100 < {percent}")

    def cut(self, link):
        self._rule(link, "")

    def drop(self, link, which):
        """Drop the link's frames that match an nft expression."""
        self._rule(link, which)

    def _rule(self, link, which):
        rules = f"""
            table bridge lossy{link} {{
              chain forward {{
                type filter hook forward priority 0;
                iifname "l{link}p*" {which} drop
              }}
            }}
        """
        inside(self.switch, "nft", "-f", "-", stdin=rules)

    def heal(self, link):
        inside(self.switch, "nft", "delete", "table", "bridge", f"lossy{link}")


@contextmanager
def syncd_world(folder, count=2, *, sync="", lan="", wan=False):
    """Yield a cluster of `count` gateways whose syncds are not started.

    `lan` builds that segment with the given addresses (`LAN4` or `LAN6`). `wan` builds that
    segment too.
    """
    prefix = f"hafw-t-sync-{os.getpid()}"
    switch = f"{prefix}-sw"
    names = [f"{prefix}-gw{number}" for number in range(1, count + 1)]
    config = folder / "cluster.yaml"
    nodes = "".join(
        NODE.format(n=n, m=128 + n, lan=(lan or LAN4).format(n=n)) for n in range(1, count + 1)
    )
    order = ", ".join(f"gw{n}" for n in range(1, count + 1))
    vip = "" if lan == LAN6 else "lan: [192.0.2.254], "
    config.write_text(CONFIG.format(nodes=nodes, order=order, sync=sync, vip=vip))
    patch = pytest.MonkeyPatch()
    patch.setenv("HAFW_RUN_ROOT", str(folder / "r"))
    patch.setenv("HAFW_ETC_ROOT", str(folder / "e"))
    gateways: list[Gateway] = []
    with ExitStack() as stack:
        stack.callback(patch.undo)
        stack.enter_context(namespaces(switch, *names))
        _build_network(switch, names, lan, wan)
        key = os.urandom(32)
        for number, name in enumerate(names, 1):
            paths = NodePaths(f"gw{number}")
            paths.run.mkdir(parents=True)
            write_key(paths, key)
            environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": "1"}
            gateways.append(Gateway(number, name, config, environment))
            stack.callback(gateways[-1].close)
        yield World(gateways, switch, config)
        for gateway in gateways:
            text = gateway.log.read_text() if gateway.log.exists() else ""
            assert "Traceback" not in text, f"{gateway.name}: {text}"


def write_key(paths, key):
    paths.etc.mkdir(parents=True, exist_ok=True)
    paths.etc.chmod(0o700)
    with suppress(FileNotFoundError):
        paths.sync_key.unlink()
    descriptor = os.open(paths.sync_key, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(key)


def _build_network(switch, names, lan, wan):
    def addresses(number):
        return {
            "sync0": f"203.0.113.{number}/25",
            "sync1": f"203.0.113.{128 + number}/25",
            "lan0": lan.format(n=number),
            "wan0": f"198.51.100.{number}/24",
        }

    devices = ("sync0", "sync1", *(("lan0",) if lan else ()), *(("wan0",) if wan else ()))
    for name in names:
        strict(name)
        inside(name, "nft", "-f", "-", stdin=GATEWAY_RULES)
    for link, device in enumerate(devices):
        ports = {
            f"l{link}p{number}": Port(name, device, [addresses(number)[device]])
            for number, name in enumerate(names, 1)
        }
        bridge(switch, f"br{link}", ports)
