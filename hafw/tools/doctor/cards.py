"""Check the queues, interrupts, packet steering and offloads of a gateway's network cards.

The checks follow Documentation/networking/scaling.rst. Cards that carry only links are skipped,
because heartbeats should not wait in a CPU's backlog behind forwarded packets. The exception is a
candidate of a balanced group, whose links carry forwarded packets.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path
from shlex import quote

from hafw.base.conditions.model import FAILURE, WARNING
from hafw.base.errors import StateError
from hafw.base.human import first_few
from hafw.base.process.runner import ProcessSpec, run_process
from hafw.config.attraction import group_interfaces
from hafw.config.cpus import parse_cpus, plan_cpus, usable_cpus
from hafw.tools.doctor.findings import CheckedNode, CheckOutput, Finding, read

QUEUES_ENOUGH = 8
_RESETS = (
    "Do this while the node is BACKUP: the card may lose its link for a moment. To make it "
    "persistent, add it to the system's network configuration."
)
_RECEIVES = re.compile(r"rx|input|comp\d|(?<!tx)-\d+$", re.IGNORECASE)
"""Matches the names that drivers give to the interrupt of a receive queue."""
_OFFLOADS = (
    # net/ipv4/ip_forward.c and net/ipv6/ip6_output.c: skb_warn_if_lro.
    (
        "lro",
        "large-receive-offload: on",
        "lro off",
        "packets that the card merges are not forwarded",
    ),
    (
        "gro",
        "generic-receive-offload: off",
        "gro on",
        "the rules are evaluated for every single TCP segment",
    ),
    ("gso", "generic-segmentation-offload: off", "gso on", "sending costs more CPU"),
    ("checksums", "rx-checksumming: off", "rx on", "conntrack verifies each checksum in software"),
)
_PRUNING_DRIVERS = ("i40e", "ice")
"""The drivers whose cards drop incoming frames from their own addresses by default.

i40e has `_NO_PRUNING` in i40e_gstrings_priv_flags. ice sets ICE_AQ_VSI_SW_FLAG_SRC_PRUNE in
ice_set_dflt_vsi_ctx, and has no private flag for it.
"""
_NO_PRUNING = "disable-source-pruning"


def _cards(examined: CheckedNode) -> list[Path]:
    """Return the sysfs directories of the network cards that carry forwarded traffic."""
    devices = [port.device for port in examined.node.segments.values()]
    if any(
        group.is_balanced and examined.name in group.order
        for group in examined.config.groups.values()
    ):
        devices += [link.device for link in examined.node.links.values()]
    return _cards_below(devices)


def _cards_below(devices: Iterable[str]) -> list[Path]:
    """Return the sysfs directories of the network cards that carry these interfaces."""
    folders = [Path("/sys/class/net", device) for device in devices]
    return sorted({card for folder in folders if folder.exists() for card in _lowest(folder)})


def _lowest(device: Path) -> Iterator[Path]:
    """Yield the lowest interfaces below a VLAN, bond or bridge, or else the interface itself."""
    lower = [device.with_name(link.name.removeprefix("lower_")) for link in device.glob("lower_*")]
    if not lower:
        yield device
    for lower_device in lower:
        yield from _lowest(lower_device)


def _ethtool(option: str, card: Path) -> str:
    """Return the output of ethtool with one option; empty if the driver does not support it."""
    if not shutil.which("ethtool"):
        raise StateError("ethtool is missing: apt-get install ethtool")
    result = run_process(ProcessSpec(["ethtool", option, card.name], timeout_s=30))
    if result.code is None:
        raise StateError(result.error)
    return result.text


def _is_hardware(card: Path) -> bool:
    """Return True if an interface is backed by a device, unlike a veth or a tunnel."""
    return (card / "device").exists()


def offloads(examined: CheckedNode) -> CheckOutput:
    """Check the cards' LRO, GRO, GSO and checksum offloads, and their source pruning."""
    cards = _cards(examined)
    for card in cards:
        # A feature that cannot be changed is followed by "[fixed]" or "[requested ...]".
        lines = _ethtool("-k", card).splitlines()
        for check, wrong, right, harm in _OFFLOADS:
            if wrong in lines and (check != "gro" or _is_hardware(card)):
                in_software = check in ("gro", "gso")
                yield Finding(
                    check,
                    f"{card.name} has {wrong.replace(':', '')}: {harm}",
                    [f"ethtool -K {quote(card.name)} {right}"],
                    "" if in_software else _RESETS,
                    FAILURE if check == "lro" else WARNING,
                    safe=in_software,
                )
    yield f"of {first_few([card.name for card in cards]) or 'no device'}"
    yield from _source_pruning(examined)


def _source_pruning(examined: CheckedNode) -> CheckOutput:
    """Name the cards that drop the frames which another gateway sends from a virtual MAC."""
    parents = [
        interface.parent
        for interface in group_interfaces(examined.config, examined.name)
        if not (interface.routed or interface.own_mac)
    ]
    for card in _cards_below(parents):
        driver = (card / "device/driver").resolve().name
        if driver not in _PRUNING_DRIVERS:
            continue
        prunes = f"{card.name} drops other gateways' frames from the virtual MAC (source pruning)"
        flag = re.search(rf"(?m)^{_NO_PRUNING}\s*: (on|off)$", _ethtool("--show-priv-flags", card))
        if flag is None:
            yield f"{prunes}; its driver {driver} has no setting for that, but own_mac avoids it"
        elif flag[1] == "off":
            yield Finding(
                "source-pruning",
                f"{prunes}: the self-test then needs a host on each segment",
                [f"ethtool --set-priv-flags {quote(card.name)} {_NO_PRUNING} on"],
                _RESETS,
            )


def scaling(examined: CheckedNode) -> CheckOutput:
    """Check that the cards' queues, interrupts, RPS, RFS and XPS spread packets over the CPUs."""
    plan = plan_cpus(examined.config.cpus, usable_cpus())
    # Use hafw-syncd's CPUs, which exclude the lease loop's if there are more than two. The kernel
    # refuses isolated CPUs (net/core/net-sysfs.c, store_rps_map).
    system = Path("/sys/devices/system/cpu")
    free = plan.syncd - _cpus(system / "isolated") - _cpus(system / "nohz_full") or plan.syncd
    yield _count(len(plan.all), "CPU")
    # A veth has no queue, and works on whichever CPU sends, until GRO is on (drivers/net/veth.c).
    cards = [
        card
        for card in _cards(examined)
        if _is_hardware(card) or "generic-receive-offload: on" in _ethtool("-k", card)
    ]
    if not cards:
        yield "no card: virtual devices use the sender's CPU"
    for card in cards:
        cpus = sorted(free & _cpus(card / "device/local_cpulist") or free)
        steered = " with RPS" if any(_masks(card, "rx", "rps_cpus")) else ""
        yield f"{card.name}: {_count(len(_queues(card, 'rx')), 'queue')}{steered}"
        yield from _rfs(card)
        if len(cpus) > 1:
            yield from _channels(card, cpus)
            yield from _interrupts(card, cpus)
            yield from _rps(card, cpus)
            yield from _xps(
                card, sorted(plan.all), min(len(_queues(other, "rx")) for other in cards)
            )


def _count(number: int, thing: str) -> str:
    """Format a number with a noun in the singular or the plural."""
    return f"{number} {thing}{'' if number == 1 else 's'}"


def _cpus(file: Path) -> frozenset[int]:
    """Return the CPUs listed in a sysfs or procfs file; none if it is missing."""
    text = read(file)
    return parse_cpus(text) if text[:1].isdigit() else frozenset()


def _queues(card: Path, way: str) -> list[Path]:
    """Return the sysfs directories of a card's ``rx`` or ``tx`` queues, in order."""
    return sorted(card.glob(f"queues/{way}-*"), key=lambda queue: int(queue.name[3:]))


def _masks(card: Path, way: str, name: str) -> list[int]:
    """Read the hexadecimal value in the file `name` of each ``rx`` or ``tx`` queue."""
    texts = [read(queue / name) for queue in _queues(card, way)]
    return [int(text.replace(",", ""), 16) for text in texts if text]


def mask_of(cpus: Iterable[int]) -> str:
    """Format CPUs as the kernel's hexadecimal mask, with a comma after every 32 bits."""
    return re.sub(r"(?<=.)(?=(.{8})+$)", ",", f"{sum(1 << cpu for cpu in cpus):x}")


def _to_receive_queues(card: Path, name: str, value: str) -> list[str]:
    """Return the command that writes a value to the file `name` of every receive queue."""
    return [f"echo {value} | tee {quote(str(card))}/queues/rx-*/{name}"]


def _channels(card: Path, cpus: list[int]) -> CheckOutput:
    """Yield a finding if a card uses at most half of the receive queues that it should."""
    output = _ethtool("-l", card)
    for kind in ("Combined", "RX"):
        most, used = map(int, re.findall(rf"(?m)^{kind}:\s+(\d+)", output) or (0, 0))
        if used:
            if 2 * used <= (wanted := min(most, len(cpus), QUEUES_ENOUGH)):
                yield Finding(
                    "queues",
                    f"{card.name} uses {used} of its {most} receive queues, for {len(cpus)} CPUs",
                    [f"ethtool -L {quote(card.name)} {kind.lower()} {wanted}"],
                    _RESETS,
                )
            return


def _interrupts(card: Path, cpus: list[int]) -> CheckOutput:
    """Yield a finding if all receive queues of a card interrupt the same CPU."""
    if len(_queues(card, "rx")) < 2 or Path("/run/irqbalance").exists():
        return
    device = (card / "device").resolve()
    if device.name.startswith("virtio"):
        device = device.parent
    numbers = sorted(int(entry.name) for entry in device.glob("msi_irqs/*"))
    irqs = [Path(f"/proc/irq/{number}") for number in numbers]
    irqs = [irq for irq in irqs if any(_RECEIVES.search(entry.name) for entry in irq.glob("*"))]
    used = {cpu for irq in irqs for cpu in _cpus(irq / "effective_affinity_list")}
    if len(irqs) > 1 and len(used) == 1:
        yield Finding(
            "interrupts",
            f"all {len(irqs)} receive queues of {card.name} interrupt CPU {min(used)}",
            [f"echo {cpus[n % len(cpus)]} >{irq}/smp_affinity_list" for n, irq in enumerate(irqs)],
            safe=True,
            machine=True,
        )


def _rps(card: Path, cpus: list[int]) -> CheckOutput:
    """Yield a finding if a card with few queues has no RPS, or RPS steers everything to one
    CPU.
    """
    masks = _masks(card, "rx", "rps_cpus")
    few = 0 < 2 * len(masks) <= min(len(cpus), QUEUES_ENOUGH)
    has = f"{card.name} has {_count(len(masks), 'receive queue')}"
    if few and not any(masks):
        problem = f"{has} and no RPS: its packets are not spread over the {len(cpus)} CPUs"
    elif len(masks) > 1 and len(set(masks)) == 1 and masks[0].bit_count() == 1:
        problem = f"{has}, and RPS sends all their packets to CPU {masks[0].bit_length() - 1}"
    else:
        return
    commands = _to_receive_queues(card, "rps_cpus", mask_of(cpus if few else ()))
    yield Finding("rps", problem, commands, safe=True)


def _rfs(card: Path) -> CheckOutput:
    """Yield a finding if a card uses RFS, which does not help forwarded packets."""
    if any(_masks(card, "rx", "rps_flow_cnt")):
        yield Finding(
            "rfs",
            f"{card.name} is set up for RFS, which steers packets to their sockets: forwarded "
            "packets have no socket",
            _to_receive_queues(card, "rps_flow_cnt", "0"),
            "Keep it if a busy proxy runs here.",
        )


def _xps(card: Path, cpus: list[int], receive_queues_min: int) -> CheckOutput:
    """Yield a finding if a card needs XPS to use all of its transmit queues.

    Without XPS a forwarded packet leaves by the queue with the number of its receive queue
    (net/core/dev.c, skb_tx_hash). That is fine if all cards have equally many.
    """
    masks = _masks(card, "tx", "xps_cpus")
    if len(masks) > receive_queues_min and not any(masks):
        queues = _queues(card, "tx")[: len(cpus)]
        yield Finding(
            "xps",
            f"{card.name} has no XPS: CPUs that forward share {receive_queues_min} of its "
            f"{len(masks)} transmit queues",
            [
                f"echo {mask_of(cpus[n :: len(queues)])} >{quote(str(queue))}/xps_cpus"
                for n, queue in enumerate(queues)
            ],
            safe=True,
        )
