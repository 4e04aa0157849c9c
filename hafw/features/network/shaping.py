"""Shape the lines in `shaping` of cluster.yaml with cake (tc-cake(8)). Shell.

Uploads queue at the line's interface. Downloads are redirected from there to an ifb interface, so
that one queue serves all inside segments. The qdiscs and the filter have the number `SHAPER`, by
which a later hafwd knows them. They stay while hafwd is down.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from hafw.base.conditions import Condition, paths
from hafw.base.process.runner import ProcessSpec, run_process
from hafw.base.process.systemd import PATH
from hafw.config.model import ClusterConfig
from hafw.config.network_constraints import shaped_interface
from hafw.kernel.device_list import DeviceState, read_devices
from hafw.kernel.netns import empty_namespace, entered
from hafw.kernel.traffic_control import SHAPER, OwnShaper, TrafficControl
from hafw.runtime.component import (
    WHEN_WOKEN,
    InterfacesChanged,
    NextPass,
    NodeEvent,
    Reconciler,
)

IFB_PREFIX = "hafw-q"
REST_S = 0.05
POLL_S = 5.0
COMMAND_S_MAX = 10.0
# `nat` lets cake see the hosts behind the VIP. A provider's DSCP values are not trusted.
_UPLOAD = "nat dual-srchost"
_DOWNLOAD = "nat dual-dsthost ingress besteffort"


class ShapedLine(NamedTuple):
    """One line on one gateway. The rates are in bytes per second, or 0 for no shaping."""

    name: str
    interface: str
    upload: int
    download: int

    @property
    def ifb(self) -> str:
        """The name of the interface that has the queue of the downloads."""
        return IFB_PREFIX + self.name


def shaped_lines(config: ClusterConfig, node: str) -> list[ShapedLine]:
    """Return the lines that a gateway shapes. Pure."""
    lines = []
    for name, rates in config.shaping.items():
        if interface := shaped_interface(config, node, name):
            upload = round((rates.upload_mbit or 0) * 125_000)
            download = round((rates.download_mbit or 0) * 125_000)
            lines.append(ShapedLine(name, interface, upload, download))
    return lines


def plan(lines: Collection[ShapedLine], found: Mapping[str, OwnShaper]) -> Iterator[str]:
    """Yield the commands that give the interfaces in `found` these shapers and no others. Pure.

    A redirection to an interface that is missing or down drops all packets. It is therefore added
    last, and removed first.
    """
    lines = [line for line in lines if line.interface in found]
    redirected = {line.interface: line.ifb for line in lines if line.download}
    rates = {line.interface: line.upload for line in lines if line.upload}
    rates |= {line.ifb: line.download for line in lines if line.download}
    for name, shaper in found.items():
        if shaper.redirects_to is not None and shaper.redirects_to != redirected.get(name):
            yield f"tc filter delete dev {name} ingress pref {SHAPER}"
    for name, shaper in found.items():
        if name.startswith(IFB_PREFIX) and name not in rates:
            yield f"ip link delete {name}"
        elif shaper.rate is not None and name not in rates:
            yield f"tc qdisc delete dev {name} root"
    for line in lines:
        if line.upload:
            yield from _cake(line.interface, line.upload, _UPLOAD, found[line.interface])
        if line.download:
            yield from _download(line, found)


def _download(line: ShapedLine, found: Mapping[str, OwnShaper]) -> Iterator[str]:
    """Yield the commands that lead a line's incoming packets through their queue."""
    if line.ifb not in found:
        yield f"ip link add name {line.ifb} type ifb"
        yield f"ip link set {line.ifb} addrgenmode none"
    queue = found.get(line.ifb, OwnShaper())
    if not queue.is_up:
        yield f"ip link set {line.ifb} up"
    yield from _cake(line.ifb, line.download, _DOWNLOAD, queue)
    port = found[line.interface]
    if port.redirects_to != line.ifb:
        if not port.has_ingress:
            yield f"tc qdisc add dev {line.interface} clsact"
        yield (
            f"tc filter add dev {line.interface} ingress pref {SHAPER} protocol all "
            f"u32 match u32 0 0 action mirred egress redirect dev {line.ifb}"
        )


def _cake(interface: str, rate: int, options: str, present: OwnShaper) -> Iterator[str]:
    """Yield the command that sets up cake or changes its rate, unless that rate is in force."""
    if present.rate != rate:
        cake = f"cake bandwidth {rate}bps {options}"  # For tc, bps means bytes per second.
        yield f"tc qdisc replace dev {interface} root handle {SHAPER:x}: {cake}"


def _run(command: str) -> str:
    """Run a command of iproute2, and return its error or ""."""
    spec = ProcessSpec(command.split(), COMMAND_S_MAX, environment={"PATH": PATH})
    return run_process(spec).error_output


def _read_shapers(devices: Collection[DeviceState]) -> dict[str, OwnShaper]:
    """Return what each interface has of hafw's shapers. Raises KernelError."""
    control = TrafficControl()
    names = {device.ifindex: device.name for device in devices}
    return {
        device.name: control.own_shaper(device.ifindex, device.up, names) for device in devices
    }


def set_shapers(lines: Collection[ShapedLine]) -> dict[str, str]:
    """Make these the only shapers, and return the error of each line that has failed.

    Raises KernelError.
    """
    errors: dict[str, str] = {}
    for command in plan(lines, _read_shapers(read_devices())):
        words = command.split()
        name = next((line.name for line in lines if {line.interface, line.ifb} & {*words}), "")
        if name not in errors and (error := _run(command)):
            errors[name] = error.splitlines()[0]
    return errors


def new_shaping_problems(old: ClusterConfig, new: ClusterConfig, node: str) -> Iterator[str]:
    """Yield why a gateway's kernel could not shape the lines of a new cluster.yaml."""
    lines = shaped_lines(new, node) if new.nodes[node].role == "gateway" else []
    if not lines or old.shaping == new.shaping:
        return
    download = max(line.download for line in lines)
    with empty_namespace() as namespace, entered(namespace):
        errors = set_shapers([ShapedLine("test", "lo", 125_000, download)])
    for error in errors.values():
        modules = "sch_cake, ifb, cls_u32 and act_mirred"
        yield f"shaping needs the kernel modules {modules}, and a test has failed: {error}"


class Shaping(Reconciler):
    """The component that sets the shapers up, also on each new interface of a PPP session."""

    gateway_only = True

    def __init__(self, config: ClusterConfig, node: str) -> None:
        super().__init__()
        self._lines = shaped_lines(config, node)
        self._errors: dict[str, str] = {}

    def on_event(self, event: NodeEvent) -> None:
        """Wake the loop if an interface has changed."""
        if isinstance(event, InterfacesChanged) and self._lines:
            self.wake()

    async def reconcile(self) -> NextPass:
        """Correct the shapers, and remove those of an earlier revision."""
        self._errors = await asyncio.to_thread(set_shapers, self._lines)
        if self._errors:
            return NextPass(rest_s=POLL_S, poll_s=0.0)
        return NextPass(rest_s=REST_S, poll_s=POLL_S) if self._lines else WHEN_WOKEN

    def conditions(self) -> list[Condition]:
        """Return a failure for each line that is not shaped."""
        return [
            paths.SHAPING_FAILED(segment=name, error=error) for name, error in self._errors.items()
        ]
