"""Test that an upgrade or downgrade never opens a closed gate or interrupts an open one."""

import mmap
import runpy
import socket
import struct
import sys
import threading
import time
from contextlib import closing, contextmanager, suppress
from unittest import mock

import pytest

from cluster.gate import attachment
from cluster.gate.deadlines import pinned_map_id
from cluster.gate.open_mark import mark_open
from cluster.gate.program import (
    GATE_OPEN_MARK,
    MAP_BYTES,
    SLOT_BYTES,
    Hook,
    load_gate_program,
)
from hafw.features.network.node_setup import check_node, prepare_node, teardown_node
from hafw.kernel import bpf, bpf_loader
from tests.support.gate_env import GROUP, MAC, VIP4, built_net
from tests.support.paths import ROOT
from tests.support.waiting import wait_20s

pytestmark = [pytest.mark.integration, pytest.mark.gate("setup")]
DEVICE, GATEWAY, CLIENT = "hv7-lan", "192.0.2.1", "192.0.2.10"
ETHERTYPE, PORT, SO_RCVMARK, SO_RCVBUFFORCE = 0x88B5, 5000, 75, 33
STATES = pytest.mark.parametrize("is_open", [True, False], ids=["open", "closed"])


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    yield from built_net(tmp_path_factory)


@pytest.fixture
def net(built):
    with built.inside("gw1"):
        yield built
        teardown_node(built.config, "gw1")


@pytest.fixture(scope="module")
def other_objects(tmp_path_factory):
    """Return the programs as another compiler might build them, with other instructions."""
    directory = tmp_path_factory.mktemp("objects")
    build = runpy.run_path(str(ROOT / "bpf/build.py"))
    build["FLAGS"].append("-mcpu=v1")
    for source in ("gate", "open_mark"):
        build["compile_program"](ROOT / f"bpf/{source}.bpf.c", directory / f"{source}.bpf.o")
    return directory


@pytest.fixture
def attach_other_build(net, other_objects):
    """Return a function that replaces the programs with those of the other compiler."""

    def read_object(source):
        return (other_objects / f"{source}.bpf.o").read_bytes()

    def attach():
        paths = net.paths("gw1")
        with (
            mock.patch.object(bpf_loader, "_read_object", read_object),
            bpf.closing(bpf.open_pin(paths.bpf / "gate")) as page,
        ):
            for hook in Hook:
                with bpf.closing(load_gate_program(hook, GROUP, page, always_pass=False)) as fd:
                    attachment.replace_program(paths, GROUP, hook, fd)
            assert mark_lan(net) == ["lan0"]

    return attach


def set_gate(net, *, is_open):
    """Close the gate, or open it with a deadline so distant that a busy machine cannot miss it."""
    with (
        bpf.closing(bpf.open_pin(net.paths("gw1").bpf / "gate")) as fd,
        mmap.mmap(fd, MAP_BYTES) as page,
    ):
        struct.pack_into("=QQ", page, GROUP * SLOT_BYTES, *[is_open << 62] * 2)


def drain(receiver):
    """Return the ancillary data of each waiting datagram."""
    found = []
    while True:
        try:
            found.append(receiver.recvmsg(64, 64, socket.MSG_DONTWAIT)[1])
        except BlockingIOError:
            return found


class Traffic(threading.Thread):
    """A stream of packets in and out through the gate, and in through the open-mark program."""

    def __init__(self, net):
        super().__init__()
        self.rounds, self.stopping = 0, False
        self._sockets: list[socket.socket] = []
        self._inside = self._open(socket.AF_INET, socket.SOCK_DGRAM, (VIP4, PORT))
        self._marked = self._open(socket.AF_INET, socket.SOCK_DGRAM, (GATEWAY, PORT))
        self._marked.setsockopt(socket.SOL_SOCKET, SO_RCVMARK, 1)
        self._egress = self._open(socket.AF_PACKET, socket.SOCK_DGRAM, (DEVICE, 0))
        net.ip("client", f"neigh replace {VIP4} lladdr {MAC} dev eth0")
        assert net.ping(GATEWAY, count=25)
        with net.inside("client"):
            self._client = self._open(socket.AF_INET, socket.SOCK_DGRAM, (CLIENT, PORT))
            self._outside = self._open(socket.AF_PACKET, socket.SOCK_DGRAM, ("eth0", ETHERTYPE))

    def _open(self, family, kind, address):
        self._sockets.append(opened := socket.socket(family, kind))
        opened.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 1 << 27)
        opened.bind(address)
        return opened

    def run(self):
        while not self.stopping:
            self._client.sendto(b"", (VIP4, PORT))
            self._client.sendto(b"", (GATEWAY, PORT))
            with suppress(OSError):  # The gate has dropped it, or the device is down.
                self._egress.sendto(bytes(46), (DEVICE, ETHERTYPE, 0, 0, b"\xff" * 6))
            self.rounds += 1
            time.sleep(0.0001)

    def passed(self):
        """Return how many more packets came in, went out, and were marked as open."""
        marks = [int.from_bytes(data[0][2], sys.byteorder) for data in drain(self._marked)]
        return len(drain(self._inside)), len(drain(self._outside)), marks.count(GATE_OPEN_MARK)

    def close(self):
        for one in self._sockets:
            one.close()


@contextmanager
def flowing(net, *, is_open):
    """Send packets during the block, and require that all of them pass, or none."""
    set_gate(net, is_open=is_open)
    page = pinned_map_id(net.paths("gw1"))
    with closing(Traffic(net)) as traffic:
        traffic.start()
        try:
            wait_20s("traffic", lambda: traffic.rounds > 20)
            yield
            rounds = traffic.rounds
            wait_20s("more traffic", lambda: traffic.rounds > rounds + 20)
        finally:
            traffic.stopping = True
            traffic.join()
        assert traffic.passed() == (traffic.rounds * is_open,) * 3
    assert pinned_map_id(net.paths("gw1")) == page


def mark_lan(net):
    return mark_open(net.paths("gw1"), {"lan0": GROUP})


@STATES
def test_programs_of_another_compiler_are_replaced_atomically(net, attach_other_build, is_open):
    prepare_node(net.config, "gw1")
    mark_lan(net)
    with flowing(net, is_open=is_open):
        for _ in range(10):
            attach_other_build()
            assert check_node(net.config, "gw1") != []
            assert prepare_node(net.config, "gw1") == ["replaced the gate's programs"]
            assert mark_lan(net) == ["lan0"]
    assert (check_node(net.config, "gw1"), mark_lan(net)) == ([], [])


def test_an_interrupted_replacement_is_completed_without_loss(
    net, attach_other_build, monkeypatch
):
    prepare_node(net.config, "gw1")
    mark_lan(net)
    attach_other_build()

    def interrupt(*_):
        raise InterruptedError

    with flowing(net, is_open=True):
        with monkeypatch.context() as patch:
            patch.setattr(attachment, "_pin_program", interrupt)
            with pytest.raises(InterruptedError):
                prepare_node(net.config, "gw1")
        assert prepare_node(net.config, "gw1") == ["replaced the gate's programs"]
    assert check_node(net.config, "gw1") == []
