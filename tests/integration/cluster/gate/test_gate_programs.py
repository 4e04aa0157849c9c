"""Test the gate's BPF programs on single frames with BPF_PROG_TEST_RUN."""

import errno
import mmap
import os
import random
import socket
import struct
import time
from contextlib import ExitStack
from ipaddress import ip_address
from itertools import count, product

import pytest

from cluster.gate import program as layout
from cluster.gate.own_packets import load_own_packets_program
from cluster.gate.program import (
    GATE_HANDOVER_MARK,
    GATE_OPEN_MARK,
    GROUP_INDEX_MAX,
    TCX_DROP,
    TCX_NEXT,
    Hook,
    is_equivalent,
    load_gate_program,
    load_open_mark_program,
    program_name,
)
from cluster.gate.renamed import load_blocking_program
from hafw.base.errors import KernelError, StateError
from hafw.kernel import bpf, bpf_loader
from hafw.kernel.netns import entered
from tests.support.network import batch, spaces

pytestmark = [pytest.mark.integration, pytest.mark.quick]
PAST, FUTURE = 1, 1 << 63
NF_DROP, NF_ACCEPT = 0, 1
FORWARD, LOCAL_OUT = 2, 3
DEAD_END = """
link set lo up
link add out0 up arp off type veth peer name far0
link set far0 up
route add 198.51.100.0/24 dev out0
route add 2001:db8:9::/64 dev out0
"""
TO_HOST, TO_OTHER, TO_ALL = bytes(6), b"\2" * 6, b"\xff" * 6
"""Destination MACs. A test run uses the loopback device, whose MAC is zero."""
VIPS = {ip_address("192.0.2.254"): 3, ip_address("2001:db8::fe"): 15}


@pytest.fixture
def own():
    """Yield a function that registers a descriptor to be closed after the test."""
    with ExitStack() as stack:
        yield lambda fd: stack.enter_context(bpf.closing(fd))


class Page:
    """A gate map that no node uses."""

    def __init__(self, own):
        self.fd = own(bpf.create_array("hafw_test", layout.MAP_BYTES))
        self.memory = mmap.mmap(self.fd, layout.MAP_BYTES)

    def set(self, group, announce, accept):
        struct.pack_into("=QQ", self.memory, group * layout.SLOT_BYTES, announce, accept)

    def counters(self, group):
        """Return the frames dropped in, dropped out, handed over, and own packets dropped."""
        return struct.unpack_from("=4Q", self.memory, group * layout.SLOT_BYTES + 16)


def run_tc(fd, destination=TO_HOST, mark=7):
    """Return the verdict and the packet's mark."""
    frame = destination + bytes(6) + b"\x08\x06" + bytes(46)
    result = bpf.run_program(fd, frame, context=struct.pack("=8xI180x", mark))
    assert result.frame == frame
    return result.verdict, struct.unpack_from("=I", result.context, 8)[0]


@pytest.fixture
def output_hook(own):
    """Return a function that attaches a program to the output hook of a new network namespace.

    A test run always has the loopback device as its output, so these tests send real packets. The
    function returns another one, which tells whether a packet from an address may leave."""
    stack = ExitStack()
    numbers = count()

    def attach(fd, family):
        (name,) = stack.enter_context(spaces(f"bpf{next(numbers)}"))
        batch(name, DEAD_END)
        with entered(name):
            own(bpf.netfilter_attach(fd, family, LOCAL_OUT, -398))

        def may_leave(source, *, by_loopback=False):
            far, here = ("198.51.100.9", "127.0.0.1") if family == 2 else ("2001:db8:9::9", "::1")
            with entered(name), socket.socket(family, socket.SOCK_DGRAM) as sender:
                sender.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
                sender.bind((str(source), 0))
                try:
                    sender.sendto(b"", (here if by_loopback else far, 9))
                except PermissionError:
                    return False
            return True

        return may_leave

    with stack:
        yield attach


def draw_deadline(rng):
    """Draw a deadline that is not so near that two runs could disagree about it."""
    now_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
    return rng.choice([0, PAST, now_ns, now_ns + 600 * 10**9, FUTURE - 1, FUTURE, 2**64 - 1])


@pytest.mark.parametrize(
    ("hook", "announce", "accept", "outcome", "counters"),
    [
        (Hook.IN, FUTURE, FUTURE, (TCX_NEXT, 7), (0, 0, 0, 0)),
        (Hook.IN, PAST, FUTURE, (TCX_NEXT, GATE_HANDOVER_MARK), (0, 0, 1, 0)),
        (Hook.IN, FUTURE, PAST, (TCX_DROP, 7), (1, 0, 0, 0)),
        (Hook.IN, 0, 0, (TCX_DROP, 7), (1, 0, 0, 0)),
        (Hook.OUT, FUTURE, PAST, (TCX_NEXT, 7), (0, 0, 0, 0)),
        (Hook.OUT, PAST, FUTURE, (TCX_DROP, 7), (0, 1, 0, 0)),
        (Hook.OUT, 0, 0, (TCX_DROP, 7), (0, 1, 0, 0)),
    ],
)
def test_a_frame_passes_only_before_its_deadline(own, hook, announce, accept, outcome, counters):
    page = Page(own)
    page.set(5, announce, accept)
    assert run_tc(own(load_gate_program(hook, 5, page.fd, always_pass=False))) == outcome
    assert page.counters(5) == counters


@pytest.mark.parametrize("hook", Hook)
def test_the_gate_closes_by_itself_on_the_boot_time_clock(own, hook):
    page = Page(own)
    fd = own(load_gate_program(hook, 1, page.fd, always_pass=False))
    deadline = time.clock_gettime_ns(time.CLOCK_BOOTTIME) + 20_000_000
    page.set(1, deadline, deadline)
    while True:
        before_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        if run_tc(fd)[0] == TCX_DROP:
            break
        assert before_ns < deadline
    assert time.clock_gettime_ns(time.CLOCK_BOOTTIME) >= deadline


@pytest.mark.parametrize("hook", Hook)
def test_the_drills_variant_passes_and_uses_the_map(own, hook):
    page = Page(own)
    fd = own(load_gate_program(hook, 1, page.fd, always_pass=True))
    assert run_tc(fd) == (TCX_NEXT, 7)
    assert bpf.map_id(page.fd) in bpf.program_info(fd).map_ids


@pytest.mark.parametrize(
    ("announce", "accept", "destination", "mark"),
    [
        (FUTURE, FUTURE, TO_HOST, GATE_OPEN_MARK),
        (PAST, FUTURE, TO_HOST, GATE_HANDOVER_MARK),
        (FUTURE, PAST, TO_HOST, 7),
        (FUTURE, FUTURE, TO_OTHER, 7),
    ],
)
def test_the_open_mark_shows_the_state_of_the_gate(own, announce, accept, destination, mark):
    page = Page(own)
    page.set(2, announce, accept)
    assert run_tc(own(load_open_mark_program(2, page.fd)), destination) == (TCX_NEXT, mark)


@pytest.mark.parametrize("hook", Hook)
def test_each_group_obeys_only_its_own_deadline(own, hook):
    rng, page = random.Random(1), Page(own)
    groups = range(1, GROUP_INDEX_MAX + 1)
    programs = {
        group: own(load_gate_program(hook, group, page.fd, always_pass=False)) for group in groups
    }
    deadlines = dict.fromkeys(groups, 0)
    for _ in range(2000):
        changed, tried = rng.choice(groups), rng.choice(groups)
        deadlines[changed] = draw_deadline(rng)
        page.set(changed, deadlines[changed], deadlines[changed])
        is_open = deadlines[tried] > time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        assert run_tc(programs[tried])[0] == (TCX_NEXT if is_open else TCX_DROP)


def test_only_the_same_program_on_the_same_map_is_equivalent(own):
    page, other = Page(own), Page(own)
    gate_id = bpf.map_id(page.fd)
    fresh, same, other_group = (
        bpf.program_info(own(load_gate_program(Hook.IN, group, page.fd, always_pass=False)))
        for group in (1, 1, 7)
    )
    assert is_equivalent(same, fresh, gate_id)
    assert not is_equivalent(same, fresh, bpf.map_id(other.fd))
    assert not is_equivalent(other_group, fresh, gate_id)
    group = struct.pack("=I", 1)
    impostor = bpf_loader.load_compiled(
        "gate", "hafw_always_pass", fresh.name, page=page.fd, constants=group
    )
    assert not is_equivalent(bpf.program_info(own(impostor)), fresh, gate_id)


@pytest.mark.parametrize("group", [0, GROUP_INDEX_MAX + 1])
def test_there_is_no_program_for_the_header_or_beyond_the_last_group(own, group):
    with pytest.raises(AssertionError):
        load_gate_program(Hook.IN, group, Page(own).fd, always_pass=False)


@pytest.mark.parametrize(("vip", "group"), VIPS.items())
def test_a_packet_from_a_vip_needs_an_open_gate_unless_it_stays_here(own, output_hook, vip, group):
    page, family = Page(own), 2 if vip.version == 4 else 10
    may_leave = output_hook(own(load_own_packets_program(family, page.fd, VIPS)), family)
    assert not may_leave(vip)
    assert may_leave(vip - 1)
    assert may_leave(vip, by_loopback=True)
    page.set(group, FUTURE, 0)
    assert may_leave(vip)
    assert page.counters(group) == (0, 0, 0, 1)


@pytest.mark.parametrize(("family", "first"), [(2, "192.0.2.1"), (10, "2001:db8::1")])
def test_each_vip_obeys_the_gate_of_its_own_group(own, output_hook, family, first):
    rng, page = random.Random(2), Page(own)
    vips = {ip_address(first) + number: rng.randint(1, GROUP_INDEX_MAX) for number in range(30)}
    may_leave = output_hook(own(load_own_packets_program(family, page.fd, vips)), family)
    open_groups = set(rng.sample(range(1, GROUP_INDEX_MAX + 1), GROUP_INDEX_MAX // 2))
    for group in open_groups:
        page.set(group, FUTURE, FUTURE)
    for vip, group in vips.items():
        assert may_leave(vip) == (group in open_groups)


@pytest.mark.parametrize(("indexes", "verdict"), [([1, 9], NF_DROP), ([2, 9], NF_ACCEPT)])
def test_only_a_blocked_interface_is_not_forwarded_through(own, indexes, verdict):
    fd = own(load_blocking_program(indexes))
    frame = bytes(12) + b"\x08\x00\x45" + bytes(27)
    # A test run uses the loopback device, whose index is 1.
    assert bpf.run_program(fd, frame, context=bytes((FORWARD, 2))).verdict == verdict


@pytest.fixture
def loader(monkeypatch):
    """Return `monkeypatch`, after disabling the loader's caches of the library and the objects."""
    monkeypatch.setattr(bpf_loader, "_libbpf", bpf_loader._libbpf.__wrapped__)
    monkeypatch.setattr(bpf_loader, "_read_object", bpf_loader._read_object.__wrapped__)
    return monkeypatch


def test_a_missing_library_is_named_with_its_package(own, loader):
    loader.setattr(bpf_loader, "_LIBRARY", "libbpf.so.0.none")
    with pytest.raises(StateError, match=r"without libbpf .*apt-get install libbpf1"):
        load_open_mark_program(1, Page(own).fd)


@pytest.mark.parametrize("fault", ["is missing", "is damaged", "is from another release"])
def test_an_unusable_object_is_named_with_the_remedy(own, loader, tmp_path, capfd, fault):
    contents = {"is damaged": b"ELF", "is from another release": bpf_loader._read_object("gate")}
    if fault in contents:
        (tmp_path / "open_mark.bpf.o").write_bytes(contents[fault])
    loader.setattr(bpf_loader, "_OBJECTS", tmp_path)
    with pytest.raises(StateError, match=rf"open_mark.bpf.o {fault}; install hafw again"):
        load_open_mark_program(1, Page(own).fd)
    assert capfd.readouterr().err == ""


@pytest.mark.usefixtures("stable_descriptors")
def test_a_refusal_quotes_the_verifier_and_leaks_no_descriptor(own):
    page, too_small = Page(own), own(bpf.create_array("hafw_test", 8))
    before = os.listdir("/proc/self/fd")
    with pytest.raises(KernelError, match=r"hafw_open_1.*verifier: .*invalid access") as refusal:
        load_open_mark_program(1, too_small)
    assert refusal.value.errno == errno.EACCES
    os.close(load_open_mark_program(1, page.fd))
    assert os.listdir("/proc/self/fd") == before


def test_the_kernel_shows_a_different_name_for_each_group_hook_and_variant(own):
    page, names = Page(own), set()
    for hook, group, always_pass in product(Hook, range(1, GROUP_INDEX_MAX + 1), (False, True)):
        fd = own(load_gate_program(hook, group, page.fd, always_pass=always_pass))
        names.add(name := bpf.program_info(fd).name)
        assert name == program_name(hook, group, always_pass=always_pass)
    assert len(names) == 4 * GROUP_INDEX_MAX
