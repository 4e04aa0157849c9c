"""Find out which datagrams a policy accepts, without waiting for those that it drops."""

import itertools
import socket
from contextlib import contextmanager

import pytest

from hafw.base.paths import NodePaths
from hafw.config.load import load_cluster
from hafw.kernel.netns import entered
from hafw.policy.compiler import dispatch
from hafw.policy.loader.client import read_batch
from hafw.policy.loader.install import prepare
from hafw.policy.loader.prepared import install_prepared
from tests.support.policy_namespaces import VIRTUAL_MAC, datagram, ip_frame

ZONES = "zones: {lan: [lan], wan: [wan]}\n"
_SOURCE_PORTS = itertools.count(10000)


def load(site, text, **options):
    """Compile and load a policy in this process. Raise ConfigError if it is invalid."""
    file = site.run_root / "policy.yaml"
    file.write_text(ZONES + text)
    with entered(site.gateway):
        prepared = prepare(load_cluster(site.cluster), "gw1", file, **options)
        result = install_prepared(NodePaths("gw1"), prepared)
    assert read_batch(NodePaths("gw1")), "the kernel took back what it told"
    return result


@contextmanager
def split_by_zones(wanted):
    """If `wanted`, make the compiler give even the shortest policy a chain for each zone."""
    with pytest.MonkeyPatch.context() as patch:
        for name in ("CHAIN_RULES_MIN", "SPLIT_RULES_MIN", "RULES_PER_COPY") if wanted else ():
            patch.setattr(dispatch, name, 1)
        yield


def passing(site, packets):
    """Return the indexes of the packets that the gateway's forward chain accepts.

    Each packet is (source, destination, protocol, content). No wait is needed, because a veth
    delivers a frame before send(2) returns.
    """
    site.nft(
        "add table inet seen; delete table inet seen; table inet seen { "
        "set s { type ether_addr; flags dynamic; }; "
        "chain c { type filter hook forward priority 999; add @s { ether saddr }; }; }"
    )
    with entered(site.client), socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as raw:
        raw.bind(("eth0", 0))
        macs = [b"\2\0\0\0" + number.to_bytes(2) for number in range(len(packets))]
        for mac, packet in zip(macs, packets, strict=True):
            raw.send(VIRTUAL_MAC + mac + ip_frame(6 if ":" in packet[0] else 4, *packet)[12:])
    seen = site.nft("list set inet seen s")
    site.nft("delete table inet seen")
    return [number for number, mac in enumerate(macs) if mac.hex(":") in seen]


def udp(family, port, host=10, to=10, source_port=None):
    """Return a UDP packet from a LAN host to a WAN host, in the form that `passing` takes."""
    nets = ("192.0.2.", "198.51.100.") if family == 4 else ("2001:db8:1::", "2001:db8:2::")
    ends = f"{nets[0]}{host}", f"{nets[1]}{to}"
    return *ends, 17, datagram(family, *ends, source_port or next(_SOURCE_PORTS), port, b"")


def arrived(site, datagrams):
    """Return the datagrams that pass, and assert that both families agree.

    Each datagram is a port, or a tuple of arguments for `udp`.
    """
    given = [each if isinstance(each, tuple) else (each,) for each in datagrams]
    four, six = (passing(site, [udp(family, *each) for each in given]) for family in (4, 6))
    assert four == six
    return [datagrams[number] for number in four]
