"""A BACKUP reaches the Internet through the ACTIVE gateway, and a dead port moves the group."""

import json
import socket
import struct
import time
from contextlib import ExitStack, suppress
from ipaddress import ip_address, ip_network

import pytest

from hafw.lab.drills.faults import ClusterObserver
from tests.support.commands import hafwctl
from tests.support.doctor import shell
from tests.support.own_traffic import FAMILIES, PORT, roles, seen_source, socket_in
from tests.support.provider import ADDRESS, FAR, PREFIX
from tests.support.provider_lab import provider_lab
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("providers")]
REFUSED_PORT, TUNNEL_PORT = 8001, 51820
TRANSIT = {4: "169.254.144.{}", 6: "fd68:6166:7700::{}"}
POLICY = f"""
zones: {{lan: [lan], wan: [cable]}}
services: {{refused: {{udp: [{REFUSED_PORT}]}}}}
rules:
  - {{from: self, to: wan, services: [refused], action: drop}}
nat:
  masquerade: [{{from: lan, to: wan}}]
"""
"""The LAN may not reach the Internet, so that imitating a gateway would be a gain."""
TUNNEL = {"devices": {"vpn": {"device": "wg0", "group": "main", "vip_port": TUNNEL_PORT}}}


@pytest.fixture(scope="module")
def lab(lab_alone, tmp_path_factory):
    with provider_lab(tmp_path_factory.mktemp("transit"), more=TUNNEL, policy=POLICY) as site:
        for gateway in site.lab.gateways:
            site.run(gateway, "ip link add wg0 up type veth peer wg0peer; ip link set wg0peer up")
        yield site.lab


def wait_for_internet(gateway):
    for family, public in ((4, ADDRESS), (6, PREFIX)):
        for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM):
            source = wait_for(
                f"{gateway} has IPv{family} {kind.name}",
                lambda family=family, kind=kind: seen_source(gateway, family, kind),
                60,
            )
            assert ip_address(source) in ip_network(public)


def switch_over(lab):
    active, backup = roles(lab)
    arguments = "group", "move", "main", backup, "--yes", "--wait", "30"
    wait_for("the move is accepted", lambda: hafwctl(*arguments).returncode == 0, 60)
    wait_for(f"{backup} is ACTIVE", lambda: roles(lab) == (backup, active))


def status():
    return json.loads(hafwctl("status", "--json").stdout)


def dead_ports():
    return {row["scope"] for row in status()["problems"] if row["code"] == "provider_port_dead"}


def mac(host, device):
    return bytes.fromhex(
        json.loads(shell(f"ip -j link show {device}", host))[0]["address"].replace(":", "")
    )


def waiting_frames(capture):
    capture.setblocking(False)
    with suppress(BlockingIOError):
        while True:
            frame, (_, _, kind, _, _) = capture.recvfrom(100)
            if kind != socket.PACKET_OUTGOING:
                yield frame


def test_the_backup_has_the_internet_and_the_provider_sees_one_mac(lab):
    with socket_in("server", socket.AF_PACKET, socket.SOCK_RAW) as capture:
        capture.setsockopt(socket.SOL_SOCKET, 33, 16 << 20)  # SO_RCVBUFFORCE
        capture.bind(("wan0", 3))
        for gateway in lab.gateways:  # A new interface must be silent too.
            shell("ip link delete hb-cable", gateway)
        for _ in range(2):
            active, backup = roles(lab)
            wait_for_internet(backup)
            wait_for_internet(active)
            assert "74099" not in shell("ip rule; ip -6 rule", active)
            with socket_in(backup, socket.AF_INET, socket.SOCK_DGRAM) as sock:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
                for everybody in ("224.0.0.251", "255.255.255.255", "169.254.144.255"):
                    with suppress(OSError):
                        sock.sendto(b"anybody?", (everybody, PORT))
            switch_over(lab)
        senders = {frame[6:12].hex(":") for frame in waiting_frames(capture)}
    assert senders == {lab.config.line_mac("cable")}
    wait_for(lambda: status()["problems"], lambda: not status()["problems"], 30)


@pytest.mark.parametrize("family", [4, 6])
def test_the_rules_from_self_apply_and_the_tunnel_stays_inside(lab, family):
    active, backup = roles(lab)
    wait_for_internet(backup)
    udp = socket.SOCK_DGRAM
    assert not seen_source(backup, family, udp, port=REFUSED_PORT)
    own = TRANSIT[family].format(lab.config.nodes[backup].id)
    for source in ("", own):
        assert not seen_source(backup, family, udp, source=(source, TUNNEL_PORT))
    for host, port, verdict in ((backup, PORT, "sent"), (active, REFUSED_PORT, "dropped")):
        far = f"{FAR[4]}:{port}" if family == 4 else f"[{FAR[6]}]:{port}"
        traced = hafwctl("trace", "udp", own, far, "--json", machine=host)
        assert json.loads(traced.stdout)["verdict"] == verdict, traced


def datagram(source, destination, port):
    """Return the EtherType and an IP packet with a UDP datagram."""
    addresses = ip_address(source).packed + ip_address(destination).packed
    header = struct.pack("!HHH", port, port, 10)
    words = addresses + struct.pack("!HH", socket.IPPROTO_UDP, 10) + header + b"hi"
    udp = header + checksum(words) + b"hi"
    if len(addresses) == 32:
        return b"\x86\xdd" + struct.pack("!IHBB", 6 << 28, 10, 17, 64) + addresses + udp
    start = struct.pack("!BBHIBB", 0x45, 0, 30, 0, 64, 17)
    return b"\x08\x00" + start + checksum(start + addresses) + addresses + udp


def checksum(data):
    return (0xFFFF - int.from_bytes(data) % 0xFFFF).to_bytes(2)


@pytest.mark.parametrize("family", [4, 6])
def test_a_host_with_the_address_of_the_backup_gains_nothing(lab, family):
    active, backup = roles(lab)
    wait_for_internet(backup)
    own = TRANSIT[family].format(lab.config.nodes[backup].id)
    line = bytes.fromhex(lab.config.line_mac("cable").replace(":", ""))
    lan_macs = [
        bytes.fromhex(link["address"].replace(":", ""))
        for link in json.loads(shell("ip -j link show", active))
        if "lan0" in (link["ifname"], link.get("link"))
    ]
    with ExitStack() as stack:
        internet = stack.enter_context(socket_in("server", FAMILIES[family], socket.SOCK_DGRAM))
        internet.bind((FAR[family], PORT))

        def arrives(host, device, to, destination=FAR[family], receiver=internet):
            with socket_in(host, socket.AF_PACKET, socket.SOCK_RAW) as wire:
                frame = to + mac(host, device) + datagram(own, destination, PORT)
                wire.sendto(frame, (device, 0))
            with suppress(TimeoutError):
                return bool(receiver.recv(100))
            return False

        # The real BACKUP opens the flow, and the server's answer establishes it.
        with socket_in(backup, FAMILIES[family], socket.SOCK_DGRAM) as real:
            real.bind((own, PORT))
            real.sendto(b"question", (FAR[family], PORT))
            internet.sendto(b"answer", internet.recvfrom(100)[1])
            assert real.recv(100) == b"answer"
        assert arrives(backup, "hb-cable", mac(active, "hb-cable"))
        for to in lan_macs:
            assert not arrives("client", "lan0", to)
        for to in (line, mac(active, "wan0"), b"\xff" * 6):
            assert not arrives("server", "wan0", to)

        # Even the real BACKUP reaches neither the LAN nor the ACTIVE gateway this way.
        inside = {4: ("192.0.2.10", "192.0.2.254"), 6: ("2001:db8:1::10", "2001:db8:1::fe")}
        for host, address in zip(("client", active), inside[family], strict=True):
            receiver = stack.enter_context(socket_in(host, FAMILIES[family], socket.SOCK_DGRAM))
            receiver.bind(("", PORT))
            assert not arrives(backup, "hb-cable", mac(active, "hb-cable"), address, receiver)


def test_a_dead_provider_moves_nothing(lab):
    before = roles(lab)
    wait_for_internet(before[1])
    epoch = ClusterObserver(lab).epoch(before[0])
    lab.silence("server")
    try:
        wait_for("the line is silent", lambda: "provider_silent" in str(status()["problems"]), 60)
        time.sleep(15)  # This is longer than a suspicion and its settling take.
        assert not dead_ports()
        assert (roles(lab), ClusterObserver(lab).epoch(before[0])) == (before, epoch)
    finally:
        lab.heal("server")


def test_a_dead_port_of_the_backup_withdraws_the_promise(lab):
    active, backup = roles(lab)
    wait_for(lambda: status()["problems"], lambda: status()["survives_any_loss"], 60)
    lab.silence(backup, devices=["wan0"])
    try:
        wait_for("the port is reported", lambda: dead_ports() == {backup}, 60)
        assert not status()["survives_any_loss"]
        assert roles(lab) == (active, backup)
    finally:
        lab.heal(backup)
    wait_for("the port works again", lambda: not dead_ports(), 30)


@pytest.mark.parametrize("direction", ["both", "from"])
def test_a_dead_port_of_the_active_gateway_moves_the_group(lab, direction):
    active, backup = roles(lab)
    wait_for_internet(backup)
    lab.silence(active, devices=["wan0"], direction=direction)
    try:
        wait_for(f"{backup} takes over", lambda: roles(lab) == (backup, active), 60)
        wait_for_internet(backup)
        wait_for("only that port is reported", lambda: dead_ports() == {active}, 30)
    finally:
        lab.heal(active)
    wait_for("the port works again", lambda: not dead_ports(), 30)
    wait_for_internet(active)
