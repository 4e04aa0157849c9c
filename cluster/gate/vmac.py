"""What to do about the virtual MAC devices that a node has, to have those that it must. Pure.

A virtual MAC device is a macvlan in mode private. It takes in frames, ARP and ND; packets leave by
the physical device with the node's own MAC. There is no duplicate address detection on it.

Order that keeps the gate shut (`plan`): a device that is up without our program on both hooks
goes down first of all; a new one is born down; only a device whose programs were read back goes
up.
"""

from __future__ import annotations

import re

import msgspec

from hafw.config.virtual_devices import VirtualDevice
from hafw.kernel.device_list import DeviceState

_OWN_NAME = re.compile(r"^hv\d{1,3}-[a-z][a-z0-9]{0,7}$")
_OWN_MAC = "00:00:5e:00:01:"


def is_own_device(device: DeviceState) -> bool:
    """Made by hafw: name, kind and MAC prefix agree."""
    return (
        device.kind == "macvlan"
        and _OWN_NAME.match(device.name) is not None
        and device.mac.startswith(_OWN_MAC)
    )


def fits(want: VirtualDevice, have: DeviceState, parent_ifindex: int) -> bool:
    """The device is the wanted one (addresses, gate and up or down aside)."""
    return (have.kind, have.mode, have.mac, have.parent_ifindex) == (
        "macvlan",
        "private",
        want.mac,
        parent_ifindex,
    )


# ---- steps, in the order they must be done ------------------------------------------------------


class SetDown(msgspec.Struct, frozen=True):
    name: str
    reason: str


class Delete(msgspec.Struct, frozen=True):
    name: str
    reason: str


class ForgetDevice(msgspec.Struct, frozen=True):
    """Remove the pins of a device that is gone and not wanted."""

    name: str


class Create(msgspec.Struct, frozen=True):
    """Born down, with its MAC: changing the MAC later takes 10 ms."""

    device: VirtualDevice


class Attach(msgspec.Struct, frozen=True):
    """Both programs, then read back."""

    device: VirtualDevice


class Raise(msgspec.Struct, frozen=True):
    """Only after the programs were read back."""

    device: VirtualDevice


class RemoveAddress(msgspec.Struct, frozen=True):
    """`vip`: it is one, on a device that no gate is on."""

    name: str
    address: str
    vip: bool = False


class AddAddress(msgspec.Struct, frozen=True):
    name: str
    address: str


class ForgetGroup(msgspec.Struct, frozen=True):
    """Remove the programs of a group that has no device here."""

    group_index: int


Step = (
    SetDown
    | Delete
    | ForgetDevice
    | Create
    | Attach
    | Raise
    | RemoveAddress
    | AddAddress
    | ForgetGroup
)


class Found(msgspec.Struct, frozen=True):
    """What is there now. `gated` names the devices with the right programs on both hooks;
    `parents` gives the interface index of a segment's device."""

    devices: tuple[DeviceState, ...]
    parents: dict[str, int]
    gated: frozenset[str]
    pinned_devices: tuple[str, ...]
    pinned_groups: tuple[int, ...]


def plan(wanted: list[VirtualDevice], found: Found) -> list[Step]:
    """From what is there to what must be; empty if nothing is to be done.

    A device that is right, gated and up is not touched, so an ACTIVE node loses no packet. A
    segment whose interface is missing or renamed gets no device, and its group keeps its gate.
    """
    possible = [device for device in wanted if device.parent in found.parents]
    by_name = {device.name: device for device in possible}
    orphans = {device.name: device.parent for device in wanted if device.name not in by_name}
    kept: dict[str, DeviceState] = {}
    down: list[Step] = []
    delete: list[Delete] = []
    for have in sorted(found.devices, key=lambda device: device.name):
        want = by_name.get(have.name)
        reason = None
        if want is not None:
            if fits(want, have, found.parents[want.parent]):
                kept[have.name] = have
                if have.up and have.name not in found.gated:
                    down.append(SetDown(have.name, "up without our program on both hooks"))
                continue
            reason = "not as the configuration says"
        elif is_own_device(have):
            parent = orphans.get(have.name)
            reason = f"{parent} is missing" if parent else "no longer configured"
        elif have.kind == "macvlan" and _claims(have, possible, found.parents):
            reason = "has a virtual MAC of ours under another name"
        if reason is not None:
            if have.up:
                down.append(SetDown(have.name, reason))
            delete.append(Delete(have.name, reason))
    gone = {step.name for step in delete}
    others = [at for at in found.devices if at.name not in gone and at.name not in by_name]
    steps = [*down, *delete, *_misplaced(wanted, others)]
    configured = {device.name for device in wanted}
    steps += [ForgetDevice(name) for name in found.pinned_devices if name not in configured]
    for device in possible:
        steps += _steps_for(device, kept.get(device.name), device.name in found.gated)
    groups = {device.group_index for device in wanted}
    return steps + [ForgetGroup(index) for index in found.pinned_groups if index not in groups]


def _misplaced(wanted: list[VirtualDevice], others: list[DeviceState]) -> list[Step]:
    """VIPs that somebody gave to a device of the system (keepalived, netplan): a BACKUP would
    answer for them. Only on the loopback device nobody is answered."""
    vips = {str(vip) for device in wanted for vip in device.vips}
    return [
        RemoveAddress(have.name, address.text, vip=True)
        for have in others
        if have.name != "lo"
        for address in have.addresses
        if address.text.partition("/")[0] in vips
    ]


def _claims(have: DeviceState, wanted: list[VirtualDevice], parents: dict[str, int]) -> bool:
    return any(
        have.mac == want.mac and have.parent_ifindex == parents[want.parent] for want in wanted
    )


def _steps_for(want: VirtualDevice, have: DeviceState | None, gated: bool) -> list[Step]:
    steps: list[Step] = []
    if have is None:
        steps.append(Create(want))
    if have is None or not gated:
        steps.append(Attach(want))
    stays_up = have is not None and have.up and gated
    if not stays_up:
        steps.append(Raise(want))
    # Taking a device down drops its IPv6 addresses, so those are added afresh after that.
    there = {a.text: a for a in have.addresses} if have is not None else {}
    wrong = {text for text, a in there.items() if text not in want.addresses or not a.settled}
    steps += [RemoveAddress(want.name, text) for text in sorted(wrong)]
    right = set(there) - wrong
    if not stays_up:
        right = {text for text in right if ":" not in text}
    return steps + [AddAddress(want.name, text) for text in sorted(want.addresses - right)]
