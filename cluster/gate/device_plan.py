"""Plan the steps that bring the interfaces of a node's groups to their desired state. Pure.

The groups' methods say which interfaces are wanted (`hafw.config.attraction`).

The order of the steps ensures that no device is up without its gate. A device that is up without
the gate on both hooks is set down first, a new device is created down, and a device is set up only
after its programs have been verified.
"""

from __future__ import annotations

import msgspec

from hafw.config.attraction import is_group_interface
from hafw.config.attraction.model import GroupInterface
from hafw.config.fields import needs_scope
from hafw.kernel.device_list import DeviceState


def is_own_device(device: DeviceState) -> bool:
    """Return True if the device's kind, name and MAC show that hafw created it."""
    return is_group_interface(device.name, device.kind, device.mac)


def device_matches(want: GroupInterface, have: DeviceState, parent_ifindex: int) -> bool:
    """Return True if an existing device has the wanted kind, mode, MAC and parent.

    Addresses, the MTU, the gate and the up or down state are not compared.
    """
    return (have.kind, have.mode, have.mac, have.parent_ifindex) == (
        want.kind,
        want.mode,
        want.mac,
        parent_ifindex,
    )


# ---- steps, in the order they must be done ------------------------------------------------------


class SetDown(msgspec.Struct, frozen=True):
    """The step that sets a device down."""

    name: str
    reason: str


class DeleteDevice(msgspec.Struct, frozen=True):
    """The step that deletes a device."""

    name: str
    reason: str


class UnpinDevice(msgspec.Struct, frozen=True):
    """The step that removes the BPF link pins of a device that is no longer configured."""

    name: str


class CreateDevice(msgspec.Struct, frozen=True):
    """The step that creates a device, down and with its MAC. Changing the MAC later takes 10
    ms.
    """

    device: GroupInterface


class SetMtu(msgspec.Struct, frozen=True):
    """The step that gives a device its parent's MTU.

    The kernel lowers a macvlan's MTU with its parent's, but never raises it again
    (drivers/net/macvlan.c, macvlan_device_event).
    """

    name: str
    mtu: int


class BypassBroadcastQueue(msgspec.Struct, frozen=True):
    """The step that lets the gate judge a broadcast when it arrives.

    An ARP request that waits in the queue (macvlan_broadcast_enqueue) across a takeover would be
    answered by both the old and the new holder.
    """

    name: str


class AttachGate(msgspec.Struct, frozen=True):
    """The step that attaches the gate's ingress and egress programs to a device."""

    device: GroupInterface


class SetUp(msgspec.Struct, frozen=True):
    """The step that sets a device up, after verifying that the gate is attached."""

    device: GroupInterface


class RemoveAddress(msgspec.Struct, frozen=True):
    """The step that removes an address. `vip` is set for a VIP on an interface without a gate."""

    name: str
    address: str
    vip: bool = False


class AddAddress(msgspec.Struct, frozen=True):
    """The step that adds an address to a group's interface."""

    name: str
    address: str


class UnpinGroup(msgspec.Struct, frozen=True):
    """The step that closes the gate and unpins the programs of a group without devices here."""

    group_index: int


DeviceStep = (
    SetDown
    | DeleteDevice
    | UnpinDevice
    | CreateDevice
    | SetMtu
    | BypassBroadcastQueue
    | AttachGate
    | SetUp
    | RemoveAddress
    | AddAddress
    | UnpinGroup
)


class ObservedDevices(msgspec.Struct, frozen=True):
    """The observed state of a node's interfaces and BPF pins.

    `gated` names the devices that have the right programs on both hooks. `parents` maps interface
    names to interface indexes.
    """

    devices: tuple[DeviceState, ...]
    parents: dict[str, int]
    gated: frozenset[str]
    pinned_devices: tuple[str, ...]
    pinned_groups: tuple[int, ...]


def plan(wanted: list[GroupInterface], found: ObservedDevices) -> list[DeviceStep]:
    """Return the ordered steps that turn the observed devices into the wanted ones.

    A device that is correct, gated and up is not touched, so an ACTIVE node loses no packet. A
    segment whose interface is missing or renamed gets no device, and its group keeps its gate.
    """
    possible = [device for device in wanted if device.parent in found.parents]
    by_name = {device.name: device for device in possible}
    orphans = {device.name: device.parent for device in wanted if device.name not in by_name}
    vrfs = {device.ifindex: device.vrf_index for device in found.devices}
    mtus = {device.ifindex: device.mtu for device in found.devices}
    kept: dict[str, DeviceState] = {}
    down: list[DeviceStep] = []
    delete: list[DeleteDevice] = []
    for have in sorted(found.devices, key=lambda device: device.name):
        want = by_name.get(have.name)
        reason = None
        if want is not None:
            matches = device_matches(want, have, found.parents[want.parent])
            if matches and have.vrf_index == vrfs.get(have.parent_ifindex, 0):
                kept[have.name] = have
                if have.up and have.name not in found.gated:
                    down.append(SetDown(have.name, "up without the gate on both hooks"))
                continue
            reason = "differs from the configuration"
            reason = f"is not in the same VRF as {want.parent}" if matches else reason
        elif is_own_device(have):
            parent = orphans.get(have.name)
            reason = f"{parent} is missing" if parent else "no longer configured"
        elif _uses_wanted_mac(have, possible, found.parents):
            reason = "has one of hafw's virtual MACs under another name"
        if reason is not None:
            if have.up:
                down.append(SetDown(have.name, reason))
            delete.append(DeleteDevice(have.name, reason))
    gone = {step.name for step in delete}
    others = [
        device
        for device in found.devices
        if device.name not in gone and device.name not in by_name
    ]
    steps = [*down, *delete, *_remove_misplaced_vips(wanted, others)]
    configured = {device.name for device in wanted}
    steps += [UnpinDevice(name) for name in found.pinned_devices if name not in configured]
    for have in kept.values():
        parent_mtu = mtus.get(have.parent_ifindex, 0)
        if have.mtu < parent_mtu:
            steps.append(SetMtu(have.name, parent_mtu))
        if have.queues_broadcasts:
            steps.append(BypassBroadcastQueue(have.name))
    for device in possible:
        steps += _steps_for(device, kept.get(device.name), device.name in found.gated)
    groups = {device.group_index for device in wanted}
    return steps + [UnpinGroup(index) for index in found.pinned_groups if index not in groups]


def _remove_misplaced_vips(
    wanted: list[GroupInterface], others: list[DeviceState]
) -> list[DeviceStep]:
    """Return the steps that remove VIPs from interfaces that hafw does not manage.

    A BACKUP would answer ARP for a VIP that keepalived or netplan has put there. A VIP on the
    loopback device is harmless and stays. So does a link-local VIP on another network.
    """
    vips = {
        (str(vip), device.parent if needs_scope(vip) else "")
        for device in wanted
        for vip in device.vips
    }
    return [
        RemoveAddress(have.name, address.text, vip=True)
        for have in others
        if have.name != "lo"
        for address in have.addresses
        if any((address.text.partition("/")[0], scope) in vips for scope in ("", have.name))
    ]


def _uses_wanted_mac(
    have: DeviceState, wanted: list[GroupInterface], parents: dict[str, int]
) -> bool:
    """Return True if `have` has the kind, the MAC and the parent of one of the wanted devices."""
    return any(
        (have.kind, have.mac, have.parent_ifindex) == (want.kind, want.mac, parents[want.parent])
        for want in wanted
    )


def _steps_for(want: GroupInterface, have: DeviceState | None, gated: bool) -> list[DeviceStep]:
    """Return the steps that create or repair one device: its gate, its state and its addresses."""
    steps: list[DeviceStep] = []
    if have is None:
        steps.append(CreateDevice(want))
    if have is None or not gated:
        steps.append(AttachGate(want))
    stays_up = have is not None and have.up and gated
    if not stays_up:
        steps.append(SetUp(want))
    # Setting a device down removes its IPv6 addresses, so those must be added again.
    present = {a.text: a for a in have.addresses} if have is not None else {}
    if want.provider:  # The line's other addresses come and go with its lease.
        present = {text: a for text, a in present.items() if text in want.addresses}
    wrong = {text for text, a in present.items() if text not in want.addresses or not a.settled}
    steps += [RemoveAddress(want.name, text) for text in sorted(wrong)]
    right = set(present) - wrong
    if not stays_up:
        right = {text for text in right if ":" not in text}
    return steps + [AddAddress(want.name, text) for text in sorted(want.addresses - right)]
