"""Build test networks from namespaces, cables and switches, and run commands in them.

    with spaces("client", "gateway") as (client, gateway):
        cable(Port(client, "eth0", ["192.0.2.10/24"]), Port(gateway, "lan0", ["192.0.2.1/24"]))
        inside(client, "ping", "-c1", "192.0.2.1")

Each command must succeed, and returns its stdout. This module also runs in virtual machines, which
have no pytest.
"""

import os
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from typing import NamedTuple

from hafw.kernel.netns import entered, path_of
from hafw.lab.namespaces import namespace_of
from tests.support.waiting import wait_for

COMMAND_S = 90
HERE = "/proc/thread-self/ns/net"
"""Stands for the calling thread's namespace, wherever a function takes the name of one."""
FORWARDING = ("net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
_DEFAULTS = (
    "net.ipv4.ping_group_range=0 0",
    "net.ipv6.conf.all.accept_dad=0",
    "net.ipv6.conf.default.accept_dad=0",
)
_INDEXES = count(1000)
"""If both ends of a veth pair have the same index, the carrier comes up to a second late.

A device that is added later without a cable gets a lower index than these.
"""


def run(*argv, stdin=None):
    """Run a command in the calling thread's namespace."""
    done = subprocess.run(argv, input=stdin, capture_output=True, text=True, timeout=COMMAND_S)
    assert done.returncode == 0, f"{' '.join(map(str, argv))}: {done.stderr}"
    return done.stdout


def shell(script):
    """Run a shell script in the calling thread's namespace."""
    return run("sh", "-ec", script)


def nsenter(space):
    """Return the words that start a command in a namespace. It keeps the caller's /sys."""
    return ["nsenter", f"--net={path_of(space)}"]


def inside(space, *argv, stdin=None):
    """Run a command in a namespace."""
    return run(*nsenter(space), *argv, stdin=stdin)


def on(host, script, stdin=None):
    """Run a shell script on a host of the lab, such as `gw1`, `client` or `sw`."""
    return inside(namespace_of(host), "sh", "-ec", script, stdin=stdin)


def ip(space, words):
    """Run one `ip` command, which may begin with options, in a namespace."""
    return inside(space, "ip", *words.split())


def batch(space, *commands):
    """Run several `ip` commands in a namespace, in one process."""
    return inside(space, "ip", "-batch", "-", stdin="\n".join(commands))


def sysctl(space, *settings):
    """Apply settings such as `net.ipv4.ip_forward=1` in a namespace."""
    with entered(space):
        for setting in settings:
            key, _, value = setting.partition("=")
            Path("/proc/sys", key.replace(".", "/")).write_text(value)


@contextmanager
def namespaces(*names):
    """Create namespaces, yield their names, and delete them afterwards.

    Each has its loopback interface up, allows ping sockets, and uses IPv6 addresses at once.
    """
    with ExitStack() as stack:
        for name in names:
            run("ip", "netns", "add", name)
            stack.callback(run, "ip", "netns", "delete", name)
            sysctl(name, *_DEFAULTS)
            ip(name, "link set lo up")
        yield names


def spaces(*names):
    """Return `namespaces` whose names begin with a prefix that belongs to this process."""
    return namespaces(*(f"hafw-t-{os.getpid()}-{name}" for name in names))


class Port(NamedTuple):
    """One end of a cable. `options` are words for `ip link set`, such as `address MAC`."""

    space: str
    device: str
    addresses: Sequence[object] = ()
    options: str = ""


def add_addresses(space, device, *addresses):
    """Give a device addresses that can be used at once."""
    batch(space, *_address_commands(device, addresses))


def _address_commands(device, addresses):
    for address in addresses:
        flags = "nodad" if ":" in str(address) else ""
        yield f"address add {address} dev {device} {flags}"


def cable(near, far):
    """Join two new ports by a veth pair, and wait until both can send."""
    peer = f"peer name {far.device} index {next(_INDEXES)} netns {far.space}"
    ip(near.space, f"link add name {near.device} index {next(_INDEXES)} type veth {peer}")
    for port in (near, far):
        up = f"link set dev {port.device} {port.options} up"
        batch(port.space, up, *_address_commands(port.device, port.addresses))
    for port in (near, far):
        wait_up(port.space, port.device)


def bridge(switch, name, ports):
    """Create a bridge in the namespace `switch`. `ports` maps its ports' names to the far ends."""
    ip(switch, f"link add name {name} up type bridge mcast_snooping 0")
    for device, far in ports.items():
        cable(Port(switch, device, options=f"master {name}"), far)


def mac_of(space, device):
    """Return a device's MAC address as text."""
    return ip(space, f"-brief link show dev {device}").split()[2]


def wait_up(space, device):
    """Wait until a device can send. The kernel acts on a new carrier in the background."""
    show = f"link show dev {device}"
    wait_for(f"{device} is up in {space}", lambda: " state UP " in ip(space, show))
