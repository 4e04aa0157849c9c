"""Test which conntrack events the compiled policy lets the kernel send for each flow.

An independent listener counts the events. The numbers also appear in docs/internals/state.md, so
change them in both places.
"""

import re
import socket
import struct
from contextlib import contextmanager, suppress

import pytest

from hafw.base.flow import TCP_STATES, FlowKey, SctpState, hafw_mark
from hafw.kernel.netns import entered
from hafw.kernel.nft.libnftables import Nftables
from hafw.policy.compiler.event_masks import add_event_mask_chains, tcp_mask_jump
from hafw.policy.compiler.expressions import TableWriter
from sync.conntrack.expectations import ExpectEvent
from sync.conntrack.replies import CtEvent, EventKind
from sync.conntrack.requests import build_create, build_delete
from sync.conntrack.sockets import CONNTRACK_GROUPS, EXPECTATION_GROUPS, EventSocket, RequestSocket
from tests.support.ct_traffic import (
    COOKIE_ACK,
    COOKIE_ECHO,
    INIT,
    INIT_ACK,
    TAG_CLIENT,
    TAG_SERVER,
    sctp,
)
from tests.support.helper_fixture import OUTSIDE, dial, helper_world, listener
from tests.support.network import inside
from tests.support.policy_namespaces import (
    CLIENT,
    FAMILY,
    OWN_LAN,
    SERVER,
    VIP_WAN,
    WAIT_S,
    policy_site,
)
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration
both = pytest.mark.parametrize("family", [4, 6])
MARK = hafw_mark(1, 1, 1)
CLOSING = ["FIN_WAIT", "CLOSE_WAIT", "LAST_ACK", "TIME_WAIT"]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("policy")
    with policy_site(folder) as made:
        inside(made.gateway, "sysctl", "-qw", "net.netfilter.nf_conntrack_events=1")
        _load(made)
        yield made


def _load(site):
    result = site.apply()
    assert result.ok, result.error


class Ear:
    """A listener that collects the gateway's conntrack events since they were last taken."""

    def __init__(self, site):
        with entered(site.gateway):
            self.events = EventSocket(groups=CONNTRACK_GROUPS + EXPECTATION_GROUPS)
            self.requests = RequestSocket()
        self._heard: list[CtEvent | ExpectEvent] = []

    def close(self):
        self.events.close()
        self.requests.close()

    def collect(self):
        while found := self.events.drain_all(1000):
            self._heard += found
        return self._heard

    def words(self):
        """Return one word per event: its TCP state if it has one, otherwise its kind."""
        return [_word(event) for event in self.collect()]

    def until(self, last):
        wait_for(lambda: f"{last} after {self.words()}", lambda: last in self.words(), WAIT_S)
        return self.take()

    def take(self):
        found = self.words()
        self._heard = []
        return found


def _word(event):
    if isinstance(event, ExpectEvent):
        return "EXP DEL" if event.destroyed else "EXP NEW"
    if event.kind is EventKind.UPDATE and event.entry.tcp is not None:
        return TCP_STATES[event.entry.tcp.state]
    return event.kind.name


@pytest.fixture
def ear(site):
    _flush(site)
    made = Ear(site)
    yield made
    made.close()
    site.close_sockets()


def _flush(site):
    with suppress(AssertionError):
        inside(site.gateway, "conntrack", "-F")


@contextmanager
def _no_masks(site):
    site.nft("flush chain inet hafw_policy tcp_ends")
    yield
    _load(site)


def _stream(site, family, port):
    waiting = site.listen(site.server, family, port)
    client = site.connect(site.client, family, SERVER[family], port)
    server, _ = site.accept(waiting)
    client.sendall(b"x" * 1000)
    assert len(server.recv(1000, socket.MSG_WAITALL)) == 1000
    return client, server


def _whole_life(site, ear, family, port):
    """Open a connection, close it at the client and then the server, and delete its entry.

    Return the events that this causes.
    """
    client, server = _stream(site, family, port)
    said = ear.until("ESTABLISHED")
    client.close()
    said += ear.until("CLOSE_WAIT")
    server.close()
    said += ear.until("TIME_WAIT")
    inside(
        site.gateway, "conntrack", "-D", "-f", f"ipv{family}", "-p", "tcp", "--dport", str(port)
    )
    return said + ear.until("DESTROY")


@both
def test_a_connection_says_what_a_replica_needs_and_no_more(site, ear, family):
    masked = _whole_life(site, ear, family, 5001)
    assert masked == ["ESTABLISHED", *CLOSING, "DESTROY"]
    with _no_masks(site):
        assert _whole_life(site, ear, family, 5002) == ["NEW", "SYN_RECV", *masked]


def test_the_first_message_has_the_state_and_the_windows(site, ear):
    _stream(site, 4, 5001)
    ear.until("ESTABLISHED")
    (entry,) = _tracked(ear, site, 5001)
    assert entry.tcp is not None
    assert entry.tcp.flags_orig & entry.tcp.flags_reply & 1, "window scaling"
    assert entry.mark == MARK


def _tracked(ear, site, port):
    with entered(site.gateway):
        return [e for chunk in ear.requests.dump() for e in chunk if e.key.orig.dport == port]


def test_a_reset_is_said(site, ear):
    client, _ = _stream(site, 4, 5001)
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.close()
    assert ear.until("CLOSE") == ["ESTABLISHED", "CLOSE"]


@both
def test_a_port_that_is_used_again_after_the_servers_reset_says_its_new_life(site, ear, family):
    """The kernel reuses the old entry, so there is no DESTROY and no NEW event."""
    waiting = site.listen(site.server, family, 5001)
    for said in (["ESTABLISHED"], ["SYN_RECV", "ESTABLISHED"]):
        client = site.socket(site.client, family, socket.SOCK_STREAM, port=40_001)
        client.connect((SERVER[family], 5001))
        server, _ = site.accept(waiting)
        assert ear.until("ESTABLISHED") == said
        server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        server.close()
        assert ear.until("CLOSE") == ["CLOSE"]
        client.close()


@both
def test_what_is_refused_or_not_answered_says_nothing(site, ear, family):
    with pytest.raises(ConnectionRefusedError):
        site.connect(site.client, family, SERVER[family], 5999)
    waiting = site.socket(site.client, family, socket.SOCK_STREAM)
    waiting.setblocking(False)
    with suppress(BlockingIOError):  # Nobody has this address.
        waiting.connect((SERVER[family][:-2] + ("77" if family == 4 else "::77")[-2:], 80))
    _flush(site)  # Deleting both entries sends no event either.
    assert ear.take() == []
    with _no_masks(site), pytest.raises(ConnectionRefusedError):
        site.connect(site.client, family, SERVER[family], 5999)
    assert ear.take()[0] == "NEW"


@both
def test_datagrams_and_pings_say_their_begin_the_answer_and_the_end(site, ear, family):
    server = site.socket(site.server, family, socket.SOCK_DGRAM, port=5003)
    client = site.socket(site.client, family, socket.SOCK_DGRAM)
    client.sendto(b"question", (SERVER[family], 5003))
    _, source = server.recvfrom(10)
    server.sendto(b"answer", source[:2])
    client.recv(10)
    _flush(site)
    assert ear.take() == ["NEW", "UPDATE", "DESTROY"]
    assert site.ping(site.client, family, SERVER[family], WAIT_S)
    _flush(site)
    assert ear.take() == ["NEW", "UPDATE", "DESTROY"]


@both
def test_flows_of_the_node_itself_are_silent(site, ear, family):
    """This holds whichever side starts the flow, and whichever interface it uses."""
    vip = {4: "192.0.2.254", 6: "2001:db8:1::fe"}[family]
    assert site.ping(site.client, family, vip, WAIT_S)
    inside(site.gateway, "sysctl", "-qw", "net.ipv4.ping_group_range=0 0")
    assert site.ping(site.gateway, family, CLIENT[family], WAIT_S)
    assert site.ping(site.client, family, OWN_LAN[family], WAIT_S)
    site.listen(site.client, family, 5004)
    site.connect(site.gateway, family, CLIENT[family], 5004).close()
    _flush(site)
    assert ear.take() == []


SYNPROXY = """
table inet proxy {
  chain untracked {
    type filter hook prerouting priority raw;
    tcp dport 5010 tcp flags & (fin | syn | rst | ack) == syn notrack
  }
  chain answer {
    type filter hook forward priority -20;
    tcp dport 5010 ct state { invalid, untracked } synproxy mss 1440 wscale 7 timestamp sack-perm
  }
}
"""


@both
def test_a_connection_by_synproxy_is_its_groups_and_is_translated(site, ear, family):
    """The entry is created by the gateway's own SYN to the server."""
    inside(site.gateway, "nft", "-f", "-", stdin=SYNPROXY)
    try:
        waiting = site.listen(site.server, family, 5010)
        client = site.connect(site.client, family, SERVER[family], 5010)
        server, source = site.accept(waiting)
        assert source == VIP_WAN[family]
        for one, other in ((client, server), (server, client)):
            one.sendall(b"x" * 10_000)
            assert len(other.recv(10_000, socket.MSG_WAITALL)) == 10_000
        assert "ESTABLISHED" in ear.until("ESTABLISHED")
        (entry,) = _tracked(ear, site, 5010)
        assert entry.mark == MARK
        assert entry.synproxy is not None
        client.close()
        server.close()
        assert ear.until("TIME_WAIT")[-1] == "TIME_WAIT"
    finally:
        inside(site.gateway, "nft", "delete", "table", "inet", "proxy")


@both
def test_a_restarted_sctp_association_is_said_again(site, ear, family):
    """The entry stays ESTABLISHED and gets new verification tags."""
    with Ends(site, family) as ends:
        ends.associate(TAG_CLIENT, TAG_SERVER)
        ear.until("UPDATE")
        ends.associate(TAG_CLIENT + 1, TAG_SERVER + 1)
        assert ear.until("UPDATE") == ["UPDATE"]
        (entry,) = _tracked(ear, site, 2000)
        assert entry.mark == MARK
        assert entry.sctp == SctpState(4, TAG_SERVER + 1, TAG_CLIENT + 1)


class Ends:
    """Two hosts that exchange hand-built SCTP packets through the gateway, which translates the
    client.
    """

    def __init__(self, site, family):
        self._to = SERVER[family], VIP_WAN[family]
        self._port = 0  # The client's, as the server sees it.
        self._sockets = [
            _raw(space, family, address)
            for space, address in ((site.client, CLIENT[family]), (site.server, SERVER[family]))
        ]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for sock in self._sockets:
            sock.close()

    def associate(self, client, server):
        """Perform the SCTP handshake. `client` is the tag that the server's packets carry
        afterwards.
        """
        self._pass(0, INIT, 0, struct.pack(">IIHHI", client, 65535, 1, 1, 1))
        self._pass(1, INIT_ACK, client, struct.pack(">IIHHI", server, 65535, 1, 1, 1))
        self._pass(0, COOKIE_ECHO, server, b"cookie")
        self._pass(1, COOKIE_ACK, client)

    def _pass(self, side, kind, tag, payload=b""):
        ports = (2000, self._port) if side else (1000, 2000)
        self._sockets[side].sendto(sctp(ports, tag, kind, payload), (self._to[side], 0))
        got = self._sockets[1 - side].recv(4096)
        got = got[20:] if self._sockets[side].family == socket.AF_INET else got
        assert got[12] == kind
        if not side:
            (self._port,) = struct.unpack_from(">H", got)


def _raw(space, family, address):
    with entered(space):
        made = socket.socket(FAMILY[family], socket.SOCK_RAW, socket.IPPROTO_SCTP)
    made.settimeout(WAIT_S)
    made.bind((address, 0))
    return made


def test_a_helper_still_expects_and_its_data_connection_is_masked(site, ear):
    """The test performs active FTP itself: the server connects to the rewritten PORT address."""
    control, server = _stream_to_21(site)
    assert ear.until("ESTABLISHED") == ["ESTABLISHED"]
    data = site.listen(site.client, 4, 5005, CLIENT[4])
    control.sendall(b"NOOP\r\n")  # The helper starts parsing after the end of a line.
    server.recv(100)
    high, low = divmod(5005, 256)
    control.sendall(f"PORT {CLIENT[4].replace('.', ',')},{high},{low}\r\n".encode())
    numbers = [int(n) for n in re.findall(rb"\d+", server.recv(100))]
    target = ".".join(map(str, numbers[:4])), numbers[4] << 8 | numbers[5]
    assert target[0] != CLIENT[4]
    back = site.socket(site.server, 4, socket.SOCK_STREAM, SERVER[4])
    back.connect(target)
    site.accept(data)
    assert ear.until("ESTABLISHED") == ["EXP NEW", "EXP DEL", "ESTABLISHED"]
    (child,) = [e for e in _tracked(ear, site, target[1]) if e.master is not None]
    assert child.mark == MARK


def _stream_to_21(site):
    waiting = site.listen(site.server, 4, 21)
    control = site.connect(site.client, 4, SERVER[4], 21)
    server, _ = site.accept(waiting)
    return control, server


def test_an_entry_made_by_ctnetlink_needs_no_mask(site, ear):
    """An adopted replica sends exactly the required events, without a rule that sets its mask."""
    client, server = _stream(site, 4, 5001)
    ear.until("ESTABLISHED")
    (entry,) = _tracked(ear, site, 5001)
    made = [build_delete(entry.key), build_create(entry, hold_s=900)]
    assert ear.requests.execute(made) == [0, 0]
    ear.until("DESTROY")
    for _ in range(20):
        client.sendall(b"y" * 1000)
        server.recv(1000, socket.MSG_WAITALL)
        server.sendall(b"z" * 1000)
        client.recv(1000, socket.MSG_WAITALL)
    assert ear.take() == []
    client.close()
    said = ear.until("CLOSE_WAIT")
    server.close()
    assert said + ear.until("TIME_WAIT") == CLOSING


def test_each_closing_state_reaches_the_replica():
    with helper_world() as world:
        table = TableWriter("masks")
        table.base_chain("prerouting", "prerouting", -140)
        table.rule("prerouting", *tcp_mask_jump())
        add_event_mask_chains(table)
        for gateway in world.cluster.gateways:
            with entered(gateway.space), Nftables() as nft:
                nft.json_cmd({"nftables": table.replaced()})
        with entered(world.cluster[2].space):
            replicas = RequestSocket()
        with (
            replicas,
            listener(world.outside, 4, OUTSIDE[4], 21, socket.SOCK_STREAM) as waiting,
            dial(world.inside, 4, OUTSIDE[4], 21) as client,
        ):
            server, _ = waiting.accept()
            keys: list[FlowKey] = []

            def state():
                with entered(world.cluster[2].space):
                    found = [e for chunk in replicas.dump() for e in chunk if e.tcp is not None]
                keys[:] = [entry.key for entry in found]
                return TCP_STATES[found[0].tcp.state] if found and found[0].tcp else "none"

            def reaches(wanted):
                wait_for(lambda: f"{wanted}, not {state()}", lambda: state() == wanted, WAIT_S)

            reaches("ESTABLISHED")
            client.shutdown(socket.SHUT_WR)
            reaches("CLOSE_WAIT")
            server.close()
            reaches("TIME_WAIT")
            inside(world.cluster[1].space, "conntrack", "-D", "-p", "tcp")
            reaches("none")
