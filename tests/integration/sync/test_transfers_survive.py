"""Test that large transfers between curl and real HTTP and TFTP servers survive failovers.

The servers are http.server and dnsmasq. curl writes into a pipe that the test reads, so the test
controls the progress: while it does not read, the receive window fills, far above 4 MB. Each step
reads more than all buffers hold, so megabytes pass through every gateway. Every byte is compared.
Transfers through SNAT and DNAT, in IPv4 and IPv6, run at the same time.
"""

from __future__ import annotations

import os
import random
import select
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import product

import pytest

from tests.support.helper_fixture import INSIDE, OUTSIDE, VIP, helper_world
from tests.support.network import inside
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

WINDOW_BYTES_MIN = 4_000_000
STEP_BYTES = {"http": 14_000_000, "tftp": 1_000_000}
"""More than the receiving socket, curl and the pipe can buffer of a stalled transfer."""
BUFFERS = "4096 12000000 12000000"


@dataclass
class Download:
    name: str
    process: subprocess.Popen[bytes]
    content: bytes
    done: int = 0

    def advance(self, count, timeout_s=15.0):
        """Read and verify `count` more bytes. Raise AssertionError if they do not arrive in
        time.
        """
        assert self.process.stdout is not None
        pipe, until = self.process.stdout.fileno(), time.monotonic() + timeout_s
        target = min(self.done + count, len(self.content))
        while self.done < target:
            ready, _, _ = select.select([pipe], [], [], max(0.0, until - time.monotonic()))
            assert ready, f"{self.done} of {target} after {timeout_s} s"
            part = os.read(pipe, min(1 << 20, target - self.done))
            assert part, f"the transfer ended at {self.done}"
            assert part == self.content[self.done : self.done + len(part)], "wrong content"
            self.done += len(part)

    def finish(self):
        self.advance(len(self.content))
        assert self.process.stdout is not None
        assert self.process.stdout.read() == b""
        assert self.process.wait(10) == 0


def stuck(downloads, count, timeout_s=15.0):
    """Advance each download by `count` bytes, or to its end if None, and return the errors by
    name.
    """

    def tried(one):
        try:
            one.finish() if count is None else one.advance(count, timeout_s)
        except AssertionError as error:
            return str(error)
        return ""

    with ThreadPoolExecutor(len(downloads)) as pool:
        found = zip(downloads, pool.map(tried, downloads), strict=True)
        return {one.name: error for one, error in found if error}


def _end(process):
    process.kill()
    if process.stdout is not None:
        process.stdout.close()
    process.wait(10)


@contextmanager
def served(world, folder, size):
    """Serve a random file at both ends and in both families, and yield its content.

    HTTP listens on port 8080 and TFTP on port 69.
    """
    content = random.Random(1).randbytes(size)
    (folder / "file").write_bytes(content)
    with ExitStack() as stack, (folder / "log").open("wb") as log:
        for space, hosts in ((world.inside, INSIDE), (world.outside, OUTSIDE)):
            for name in ("rmem", "wmem"):
                inside(space, "sysctl", "-qw", f"net.ipv4.tcp_{name}={BUFFERS}")
            tftp = ["dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--port=0", "--user=root"]
            tftp += ["--enable-tftp", f"--tftp-root={folder}", "--bind-interfaces", "--pid-file="]
            tftp += [f"--listen-address={host}" for host in hosts.values()]
            http = [sys.executable, "-m", "http.server", "8080", "--bind"]
            for argv in (tftp, *([*http, host] for host in hosts.values())):
                full = ["nsenter", f"--net=/run/netns/{space}", *argv]
                process = subprocess.Popen(full, cwd=folder, stdout=log, stderr=log)
                stack.callback(_end, process)
            for host, (flag, port) in product(hosts.values(), (("-Hltn", 8080), ("-Hlun", 69))):
                seen = ("ss", flag, "sport", "=", str(port))
                wait_for(f"{host} port {port}", lambda: host in inside(space, *seen))  # noqa: B023
        yield content


def begun(world, stack, scheme, content):
    found = []
    for translation, version in product(("snat", "dnat"), (4, 6)):
        snat = translation == "snat"
        near, target = (world.inside, OUTSIDE) if snat else (world.outside, VIP)
        host = f"[{target[version]}]" if version == 6 else target[version]
        url = f"{scheme}://{host}:{8080 if scheme == 'http' else 69}/file"
        argv = ["nsenter", f"--net=/run/netns/{near}", "curl", "-sSN", url]
        process = subprocess.Popen(argv, stdout=subprocess.PIPE)
        stack.callback(_end, process)
        found.append(Download(f"{scheme} v{version} {translation}", process, content))
    assert stuck(found, 300_000) == {}
    return found


def refuse_new(world):
    for number in (1, 2):
        world.refuse_new(number)


def waiting_bytes(world):
    """Return the unread bytes in each of curl's four sockets, which cannot exceed the offered
    window.
    """
    found = []
    for space in (world.inside, world.outside):
        text = inside(space, "ss", "-Htn", "dport", "=", "8080")
        found += [int(line.split()[1]) for line in text.splitlines()]
    return found


def test_downloads_with_large_windows_survive_a_power_cut(tmp_path):
    with (
        helper_world() as world,
        served(world, tmp_path, 30_000_000) as content,
        ExitStack() as stack,
    ):
        downloads = begun(world, stack, "http", content)
        refuse_new(world)
        wait_for(
            lambda: f"windows: {waiting_bytes(world)}",
            lambda: sum(size > WINDOW_BYTES_MIN for size in waiting_bytes(world)) == 4,
        )
        flows = [entry.tcp for entry in world.cluster[1].table().values()]
        scales = [tcp.wscale_orig for tcp in flows if tcp is not None and tcp.state == 3]
        assert len(scales) == 4
        assert min(scales) >= 7
        world.replicated()
        # Keep the transfers running, so that the cut falls between two packets of a full window.
        assert stuck(downloads, 1_000_000) == {}
        world.power_cut()
        assert stuck(downloads, None) == {}


@pytest.mark.parametrize("scheme", ["http", "tftp"])
def test_transfers_survive_there_and_back(tmp_path, scheme):
    step = STEP_BYTES[scheme]
    with (
        helper_world() as world,
        served(world, tmp_path, 6 * step) as content,
        ExitStack() as stack,
    ):
        downloads = begun(world, stack, scheme, content)
        refuse_new(world)
        for counter, number in enumerate((2, 1, 2, 1), 2):
            world.replicated(3 - number)
            world.move(number, counter)
            assert stuck(downloads, step) == {}, f"at gw{number}"
        assert stuck(downloads, None) == {}


@pytest.mark.long
def test_without_sync_they_end(tmp_path):
    with (
        helper_world() as world,
        served(world, tmp_path, 30_000_000) as content,
        ExitStack() as stack,
    ):
        for link in (0, 1):
            world.cluster.cut(link)
        downloads = begun(world, stack, "http", content) + begun(world, stack, "tftp", content)
        refuse_new(world)
        world.power_cut()
        ended = stuck(downloads, STEP_BYTES["http"], timeout_s=2.5)
        assert ended.keys() == {one.name for one in downloads}
