"""The namespaces of `bench_forward`: a client, a gateway as the lab has them, a server. Shell."""

from __future__ import annotations

import socket
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress

from hafw.errors import StateError
from hafw.kernel.netns import entered
from hafw.lab.bench.sync_network import inside, run

PORT = 9
ADDRESSES = {4: ("192.0.2.10", "198.51.100.10"), 6: ("2001:db8:1::10", "2001:db8:2::10")}
"""The client's and the server's."""
VIRTUAL_MAC = "00:00:5e:00:01:01"
_VIPS = {4: ("192.0.2.254", "198.51.100.254"), 6: ("2001:db8:1::fe", "2001:db8:2::fe")}
_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
_PORT_MIN = 1024
_ANSWER_S = 5.0
_SYSCTLS = (
    "net.ipv4.ip_forward=1",
    "net.ipv6.conf.all.forwarding=1",
    "net.ipv4.conf.all.rp_filter=0",
    "net.ipv4.conf.default.rp_filter=0",
    "net.ipv4.conf.all.arp_ignore=1",
    "net.ipv4.conf.all.arp_announce=2",
    "net.netfilter.nf_conntrack_events=1",
    "net.netfilter.nf_conntrack_udp_timeout=3600",
    "net.netfilter.nf_conntrack_udp_timeout_stream=3600",
)


def build_network(names: Sequence[str]) -> None:
    """Of the namespaces of client, gateway and server. Raises StateError."""
    client, gateway, server = names
    for name in names:
        run("ip", "netns", "add", name)
        inside(name, "sysctl", "-qw", "net.ipv6.conf.default.accept_dad=0")
        run("ip", "-n", name, "link", "set", "lo", "up")
    inside(gateway, "sysctl", "-qw", *_SYSCTLS)
    for side, (end, device) in enumerate(((client, "lan0"), (server, "wan0"))):
        virtual = f"hv1-{device[:-1]}"
        run("ip", "link", "add", device, "netns", end, "type", "veth",
            "peer", device, "netns", gateway)  # fmt: skip
        own4, own6 = ADDRESSES[4][side], ADDRESSES[6][side]
        vip4, vip6 = _VIPS[4][side], _VIPS[6][side]
        _batch(end, f"link set {device} up", f"address add {own4}/24 dev {device}",
               f"address add {own6}/64 dev {device}")  # fmt: skip
        _batch(
            gateway,
            f"link set {device} up",
            f"address add {own4.removesuffix('0')}/24 dev {device}",
            f"address add {own6.removesuffix('0')}/64 dev {device}",
            f"link add {virtual} link {device} address {VIRTUAL_MAC} type macvlan mode private",
            f"link set {virtual} addrgenmode none",
            f"link set {virtual} up",
            f"address add {vip4}/32 dev {virtual}",
            f"address add {vip6}/128 dev {virtual}",
        )
    _batch(
        client, f"route add default via {_VIPS[4][0]}", f"-6 route add default via {_VIPS[6][0]}"
    )


def _batch(space: str, *commands: str) -> None:
    for command in commands:
        run("ip", "-n", space, *command.split())


def remove_network(names: Sequence[str]) -> None:
    for name in names:
        with suppress(StateError):
            run("ip", "netns", "del", name)


def drop_at(space: str, device: str) -> None:
    """Drop the flows' packets as they arrive there."""
    rule = f"udp dport {PORT} drop;"
    hook = f'type filter hook ingress device "{device}" priority -500;'
    text = f"table netdev arrival {{ chain drops {{ {hook} {rule} }}; }}\n"
    inside(space, "nft", "-f", "-", stdin=text)


def plain_rules() -> str:
    """What a gateway without hafw has: established flows go on, the LAN goes out translated."""
    return f"""
table inet plain {{
  chain forward {{ type filter hook forward priority filter; policy drop;
    ct state established,related accept
    ct state invalid drop
    iifname "hv1-lan" accept
  }}
  chain translate {{ type nat hook postrouting priority srcnat;
    oifname "wan0" meta nfproto ipv4 snat ip to {_VIPS[4][1]}
    oifname "wan0" meta nfproto ipv6 snat ip6 to {_VIPS[6][1]}
  }}
}}
"""


def open_flows(
    client: str, server: str, flows: int, addresses: Mapping[int, tuple[str, str]] = ADDRESSES
) -> None:
    """So many of each family, answered and then established. Raises StateError."""
    for family, (own, far) in addresses.items():
        with entered(server):
            answering = socket.socket(_FAMILIES[family], socket.SOCK_DGRAM)
        with answering:
            answering.bind((far, PORT))
            answering.settimeout(_ANSWER_S)
            thread = threading.Thread(target=_answer, args=(answering, 2 * flows), daemon=True)
            thread.start()
            for number in range(flows):
                _speak(client, family, (own, _PORT_MIN + number), (far, PORT))
            thread.join()


def _answer(answering: socket.socket, count: int) -> None:
    with suppress(TimeoutError):
        for _ in range(count):
            text, peer = answering.recvfrom(16)
            answering.sendto(text, peer)


def _speak(space: str, family: int, own: tuple[str, int], far: tuple[str, int]) -> None:
    with entered(space):
        speaking = socket.socket(_FAMILIES[family], socket.SOCK_DGRAM)
    with speaking:
        speaking.settimeout(_ANSWER_S)
        speaking.bind(own)
        speaking.connect(far)
        try:
            for _ in range(2):
                speaking.send(b"x")
                speaking.recv(16)
        except OSError as error:
            raise StateError(f"no answer from {far[0]} through the gateway: {error}") from None
