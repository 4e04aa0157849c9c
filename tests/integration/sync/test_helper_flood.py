"""Test that floods on a helper's port are postponed, and that real sessions survive in them.

The floods are real packets, and outrun a slowed follower. Once they are postponed, they continue
at a low rate.
"""

import signal
import socket
import threading
from contextlib import ExitStack, contextmanager, suppress
from itertools import product

import pytest

from hafw.base.flow import IPS_EXPECTED
from hafw.kernel.netns import entered
from tests.integration.sync.test_sip_survive import EXPECTED_PER_CALL
from tests.integration.sync.test_syncd_flood import warnings
from tests.support.helper_fixture import (
    FAMILY,
    INSIDE,
    OUTSIDE,
    WAIT_S,
    dial,
    helper_world,
    listener,
)
from tests.support.kernel_helpers import HAS_SIP, needs_sip
from tests.support.network import inside
from tests.support.sip_calls import RTP_PACKETS_MIN, Sipp
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300), pytest.mark.gate("daemons")]

UNANSWERED, YOUNG = "unanswered_flows_postponed", "young_flows_postponed"
FLOODED_PORT = 5062
"""A second port for the helpers, because SIPp's callees use 5060."""
SOURCE_PORTS = range(10_000, 32_000)
BURST_S = 0.05
UDP_HELPER = "sip" if HAS_SIP else "tftp"
RULES = f"""
    add rule inet helpers choose ct state new udp dport {FLOODED_PORT} ct helper set {UDP_HELPER}
    add rule inet helpers choose ct state new tcp dport {FLOODED_PORT} ct helper set "ftp"
    add rule inet helpers forward ct state new th dport {FLOODED_PORT} accept
"""


def sip(first_line, method, port, more="", body=""):
    lines = f"{first_line}\nVia: SIP/2.0/UDP {INSIDE[4]}:{port}\nCSeq: 1 {method}\n{more}"
    body = body.replace("\n", "\r\n")
    head = f"{lines}Content-Length: {len(body)}\n\n".replace("\n", "\r\n")
    return (head + body).encode()


def invite(port):
    address = f"IN IP4 {INSIDE[4]}"
    sdp = f"v=0\no=a 1 1 {address}\ns=-\nc={address}\nt=0 0\nm=audio {2 * port} RTP/AVP 0\n"
    return sip(f"INVITE sip:a@{OUTSIDE[4]} SIP/2.0", "INVITE", port, body=sdp)


class Flood(threading.Thread):
    """Opens flows from the inside, in IPv4 and IPv6, until it is stopped or runs out of ports."""

    def __init__(self, world, kind, stack):
        super().__init__()
        self.burst = 100
        self.flows = 0
        self.stopped = threading.Event()
        self._world = world
        self._open = getattr(self, kind)
        self._servers = {}
        for version, protocol in product((4, 6), (socket.SOCK_DGRAM, socket.SOCK_STREAM)):
            server = listener(world.outside, version, OUTSIDE[version], FLOODED_PORT, protocol)
            self._servers[version, protocol] = stack.enter_context(server)

    def run(self):
        # The flows at a power cut may time out.
        with entered(self._world.inside), suppress(TimeoutError):
            for port, version in product(SOURCE_PORTS, (4, 6)):
                self._open(version, port)
                self.flows += 1
                if self.flows % self.burst == 0 and self.stopped.wait(BURST_S):
                    return

    def _send(self, version, port, request, answer=b""):
        with socket.socket(FAMILY[version], socket.SOCK_DGRAM) as client:
            client.bind((INSIDE[version], port))
            client.sendto(request, (OUTSIDE[version], FLOODED_PORT))
            server = self._servers[version, socket.SOCK_DGRAM]
            _, source = server.recvfrom(2000)
            if answer:
                server.sendto(answer, source)

    def junk(self, version, port):
        self._send(version, port, b"junk")

    def refused_calls(self, version, port):
        is_call = version == 4 and port % 8 == 0
        refusal = sip("SIP/2.0 403 Forbidden", "INVITE", port)
        self._send(version, port, invite(port) if is_call else b"junk", refusal)

    def ftp_connections(self, version, port):
        with socket.create_connection(
            (OUTSIDE[version], FLOODED_PORT), 3, (INSIDE[version], port)
        ):
            self._servers[version, socket.SOCK_STREAM].accept()[0].close()


@contextmanager
def flooded(kind, warning):
    """Yield a world whose holder shows the warning, and whose slow follower has caught up."""
    with helper_world(slow=True) as world, ExitStack() as stack:
        holder, follower = world.cluster.gateways
        for gateway in world.cluster.gateways:
            inside(gateway.space, "nft", "-f", "-", stdin=RULES)
        flood = Flood(world, kind, stack)
        follower.signal(signal.SIGUSR1)
        flood.start()
        stack.callback(flood.join)
        stack.callback(flood.stopped.set)
        wait_for(warning, lambda: warning in warnings(holder) or not flood.is_alive(), 15)
        assert flood.is_alive(), (flood.flows, holder.status().counters)
        flood.burst = 10
        follower.signal(signal.SIGUSR2)
        wait_for("the backlog is stored", lambda: holder.status().peers[0].flows_at_risk < 50, 15)
        follower.signal(signal.SIGUSR1)
        yield world


def expectations(gateway, master_port):
    found = gateway.kernel.dump_expectations()
    return [one for one in found if one.master.orig.dport == master_port]


def fail_over(world, warning):
    """Cut the power while flows are postponed. Unlike a switchover, this publishes nothing."""
    assert warnings(world.cluster[1]) == {warning}
    world.cluster[2].signal(signal.SIGUSR2)
    world.power_cut()


@needs_sip
@pytest.mark.parametrize(
    ("kind", "warning"),
    [
        ("junk", UNANSWERED),
        ("refused_calls", YOUNG),
    ],
)
def test_calls_made_in_a_flood_have_media_after_a_power_cut(tmp_path, kind, warning):
    with flooded(kind, warning) as world, Sipp(world, tmp_path / "sipp") as sipp:
        holder, follower = world.cluster.gateways
        published = holder.counter("first")
        for call in product(("snat", "dnat"), (4, 6)):
            sipp.call(*call)
            sipp.freeze_call()
        wait_for(
            "the expectations are replicated",
            lambda: len(expectations(follower, 5060)) == 4 * EXPECTED_PER_CALL,
        )
        assert holder.counter("first") == published + 4
        assert not any(sipp.rtp().values()), "RTP came before the fault"
        fail_over(world, warning)
        sipp.signal(signal.SIGCONT)
        assert sipp.ended() == [0] * 8, sipp.errors()
        assert min(sipp.rtp().values()) >= RTP_PACKETS_MIN, sipp.rtp()


def say(speaker, hearer, text):
    speaker.send(text)
    hearer.settimeout(WAIT_S)
    assert hearer.recv(200) == text


def test_ftp_and_tftp_sessions_begun_in_a_flood_survive_a_power_cut():
    with flooded("ftp_connections", YOUNG) as world, ExitStack() as stack:
        follower = world.cluster[2]
        keep = stack.enter_context

        def outside(port, protocol):
            return keep(listener(world.outside, 4, OUTSIDE[4], port, protocol))

        # A passive FTP session whose data connection begins after the fault.
        control = outside(21, socket.SOCK_STREAM)
        data = outside(4000, socket.SOCK_STREAM)
        client = keep(dial(world.inside, 4, OUTSIDE[4], 21))
        server = keep(control.accept()[0])
        say(server, client, b"220 Ready.\r\n")
        say(server, client, b"227 Passive (198,51,100,10,15,160)\r\n")
        wait_for("the expectation of FTP", lambda: expectations(follower, 21))

        # A TFTP request, which is never answered on its own ports, and its running transfer.
        requests = outside(69, socket.SOCK_DGRAM)
        sender = outside(4001, socket.SOCK_DGRAM)
        receiver = keep(listener(world.inside, 4, INSIDE[4], 4002, socket.SOCK_DGRAM))
        receiver.sendto(b"\0\1file\0octet\0", (OUTSIDE[4], 69))
        sender.connect(requests.recvfrom(100)[1])
        receiver.connect((OUTSIDE[4], 4001))

        def replica_of_the_transfer():
            say(sender, receiver, b"block")
            say(receiver, sender, b"ack")
            return [entry for key, entry in follower.table().items() if key.orig.sport == 4001]

        wait_for("the transfer is replicated", replica_of_the_transfer)
        assert replica_of_the_transfer()[0].status & IPS_EXPECTED, "its master came first"

        # A request that is still waiting for its transfer.
        waiting = keep(listener(world.inside, 4, INSIDE[4], 4003, socket.SOCK_DGRAM))
        waiting.sendto(b"\0\1file\0octet\0", (OUTSIDE[4], 69))
        late = outside(4004, socket.SOCK_DGRAM)
        late.connect(requests.recvfrom(100)[1])
        wait_for("the expectation of TFTP", lambda: expectations(follower, 69))

        fail_over(world, YOUNG)
        say(client, server, b"RETR file\r\n")
        download = keep(dial(world.inside, 4, OUTSIDE[4], 4000))
        say(keep(data.accept()[0]), download, b"content")
        say(sender, receiver, b"block")
        say(late, waiting, b"block")
