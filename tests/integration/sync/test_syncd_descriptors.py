"""Test that hafw-syncd keeps its open sockets and retries failed work when out of descriptors."""

import errno
import os
import resource
import subprocess
import time
from contextlib import ExitStack, contextmanager, suppress

import pytest

from sync.conntrack.dumper import Dumper, Waker
from sync.conntrack.sockets import RequestSocket
from tests.support.syncd_fixture import syncd_world
from tests.support.syncd_flows import mixed
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration


def prlimit(pid, *limits):
    """Read or set the limits of open files as the process's user, which needs no capability."""
    owner = os.stat(f"/proc/{pid}")
    argv = ["prlimit", f"--pid={pid}", "--noheadings", "--output=SOFT,HARD"]
    argv.append("--nofile={}:{}".format(*limits) if limits else "--nofile")
    shown = subprocess.check_output(argv, user=owner.st_uid, group=owner.st_gid)
    return tuple(map(int, shown.split()))


@contextmanager
def no_descriptor_free(gateway):
    assert gateway.process is not None
    pid = gateway.process.pid
    _, hard = prlimit(pid)
    used = {int(name) for name in os.listdir(f"/proc/{pid}/fd")}
    prlimit(pid, min(set(range(4096)) - used), hard)
    try:
        yield
    finally:
        prlimit(pid, hard, hard)


def test_syncd_asks_for_all_descriptors_it_may_have(tmp_path):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with syncd_world(tmp_path, 1) as world:
        resource.setrlimit(resource.RLIMIT_NOFILE, (512, hard))
        try:
            world[1].start()
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        assert world[1].process is not None
        limits = prlimit(world[1].process.pid)
        assert limits == (hard, hard)


def test_the_links_stay_open_and_a_snapshot_is_asked_for_again(pair):
    gw1, gw2 = pair[1], pair[2]
    gw1.put(mixed(20))
    pair.wait_equal(1, 2)
    with no_descriptor_free(gw2):
        time.sleep(2.5)  # Links are checked once a second.
        gw1.put(mixed(20, first=40))
        pair.wait_equal(1, 2)
        gw2.flush()
        wait_for("no socket", lambda: gw2.counter("snapshot_connect_EMFILE") > 1)
        status = gw2.status()
        assert status is not None
        assert not [alarm for alarm in status.alarms if "sync link" in alarm], status.alarms
        assert not status.groups[0].synced
    gw2.wait_synced()
    pair.wait_equal(1, 2)
    assert len(gw2.table()) == 40


def test_a_holder_repeats_a_pass_that_could_not_dump(pair):
    gw1, gw2 = pair[1], pair[2]
    gw1.put(mixed(20))
    pair.wait_equal(1, 2)
    with no_descriptor_free(gw1):
        pair.lead(1, 2, contiguous=True)
        wait_for("a failed pass", lambda: gw1.counter("passes_failed") > 0)
    gw2.wait_synced()
    pair.wait_equal(1, 2)


@pytest.mark.parametrize("free", [0, 1, 2])
@pytest.mark.usefixtures("stable_descriptors")
def test_a_dump_always_ends(free):
    """The dump may lack a descriptor for its sockets, for a socket's namespace, or for our own."""
    waker = Waker()
    with RequestSocket() as probe, ExitStack() as filled:
        assert list(probe.dump(1, 1)) is not None
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        filled.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        resource.setrlimit(resource.RLIMIT_NOFILE, (512, hard))
        taken: list[int] = []
        with suppress(OSError):
            while True:
                taken.append(os.open("/dev/null", os.O_RDONLY | os.O_CLOEXEC))
        for _ in range(free):
            os.close(taken.pop())
        for descriptor in taken:
            filled.callback(os.close, descriptor)
        dumper = Dumper(0, 0, waker, avoid_cpu=None)
        until = time.monotonic() + 5
        while not dumper.done and time.monotonic() < until:
            dumper.take()
            time.sleep(0.01)
    waker.close()
    assert dumper.done
    assert dumper.error is not None
    assert dumper.error.errno == errno.EMFILE
