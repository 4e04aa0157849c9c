"""Measure how soon DHCP leases and answers follow: ``tests/world -m tests.support.dhcp_times``.

Debian's dnsmasq runs under systemd, with the package that `make install-system` has fetched.
A lease's time runs from the client's first message. The other times run from the opening of the
new ACTIVE gateway's gate, and the client repeats its request every 50 ms.
"""

import os
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

from cluster.gate.deadlines import GateReader
from tests.bench.harness import wait_for
from tests.support.dhcp_lab import dhcp_lab, lease4, lease_file, offer4, resolve

SERIES = ((100, 100, 3), (1000, 1000, 3), (10_000, 2000, 2))
"""The numbers of leases, of host names and of rounds. dnsmasq itself is slow with many names."""


def fill(site, count, names):
    """Have the ACTIVE gateway's dnsmasq start with these numbers of leases and host names."""
    ends = int(time.time()) + 3600
    lines = []
    for host in range(count):
        mac = host.to_bytes(6).hex(":")
        name = f"host{host}" if host < names else "*"
        lines.append(f"{ends} {mac} 10.0.{host >> 8}.{host & 255} {name} 01:{mac}\n")
    lease_file(site.active).write_text("".join(lines))
    site.active.run("systemctl restart dnsmasq")
    assert resolve(f"host{names - 1}")
    offer4(0)  # dnsmasq may answer one query before it has finished its start.
    await_name(site.backup, f"host{names - 1}")


def await_name(host, name):
    file = lease_file(host)
    wait_for(f"{name} on {host.name}", lambda: f" {name} ".encode() in file.read_bytes(), 30)


def seconds(function, *arguments):
    started = time.monotonic()
    function(*arguments)
    return time.monotonic() - started


def measure_round(site, pool, host):
    """Lease one address, move the group, and return the times in seconds."""
    name = f"new{host}"
    arrival = pool.submit(seconds, await_name, site.backup, name)
    times = {"lease at the client": seconds(lease4, host, name)}
    times["lease at the BACKUP"] = arrival.result()
    successor = site.backup
    pins = Path(f"/proc/{successor.pid}/root/sys/fs/bpf/hafw/{successor.name}")
    with closing(GateReader.open(SimpleNamespace(node=successor.name, bpf=pins))) as gate:
        move = pool.submit(site.move)
        wait_for("the takeover", lambda: gate.left_s(1) > 0, 40, poll_s=0.002)
    offer = pool.submit(seconds, offer4, host)
    times["DNS after a takeover"] = seconds(resolve, name)
    times["DHCP after a takeover"] = offer.result()
    move.result()
    assert resolve(name)
    return times


def main():
    sys.stdout.write(f"median (worst); load {os.getloadavg()[0]:.2f} before\n")
    with (
        tempfile.TemporaryDirectory() as folder,
        dhcp_lab(Path(folder), "dhcp-lease-max=20000\n") as site,
        ThreadPoolExecutor() as pool,
    ):
        for count, names, repeats in SERIES:
            fill(site, count, names)
            rounds = [measure_round(site, pool, names + number) for number in range(repeats)]
            for name in rounds[0]:
                values = [times[name] for times in rounds]
                median = statistics.median(values)
                figures = f"{median:.2f} s ({max(values):.2f} s)"
                sys.stdout.write(f"{count:6} leases {names:6} names  {name:22} {figures}\n")


if __name__ == "__main__":
    main()
