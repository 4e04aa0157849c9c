"""Detect the hypervisor of a virtual machine, and name the settings that hafw needs there."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

VIRTUAL_LEASE_MS = 1000
"""The fixed lease for a quorum that acts on silence. A live migration of qemu may take 300 ms."""


class Hypervisor(NamedTuple):
    """A hypervisor, and the setting with which a guest can use a second MAC address."""

    name: str
    setting: str


_KVM = Hypervisor(
    "KVM",
    "in Proxmox, turn off the firewall option MAC filter; with libvirt, use a bridge without "
    "the filters clean-traffic and no-mac-spoofing",
)
_ANY_SETTING = "allow additional MAC addresses on the gateways' ports"
_BY_FIRMWARE = {
    "OpenStack": Hypervisor("OpenStack", "turn off port security on the gateways' ports"),
    "VMware": Hypervisor(
        "VMware",
        "accept Forged transmits and MAC address changes, and either Promiscuous mode or MAC "
        "learning",
    ),
    "VirtualBox": Hypervisor("VirtualBox", "set the promiscuous mode to Allow All"),
    "Microsoft Corporation Virtual Machine": Hypervisor("Hyper-V", "enable MAC address spoofing"),
    "Xen": Hypervisor("Xen", _ANY_SETTING),
    "QEMU": _KVM,
    "KVM": _KVM,
}
"""The hypervisors by a part of the firmware's vendor and product. The first match counts."""
_OTHER_VIRTUAL_FIRMWARE = ("Amazon EC2", "Google Compute Engine", "Parallels", "Apple Virtual")


def detect_hypervisor(root: Path = Path("/")) -> Hypervisor | None:
    """Return this machine's hypervisor, or None on hardware."""
    vendor = _read(root / "sys/class/dmi/id/sys_vendor")
    product = _read(root / "sys/class/dmi/id/product_name")
    for mark, hypervisor in _BY_FIRMWARE.items():
        if mark in f"{vendor} {product}":
            return hypervisor
    if _is_virtual(root, f"{vendor} {product}"):
        return Hypervisor("an unknown hypervisor", _ANY_SETTING)
    return None


def _is_virtual(root: Path, firmware: str) -> bool:
    """Return True if the CPU, the device tree or the firmware shows a virtual machine.

    Only x86 has a CPU flag for that. An arm64 guest that boots without UEFI has a device tree.
    """
    if "hypervisor" in _read(root / "proc/cpuinfo").split():
        return True
    tree = root / "sys/firmware/devicetree/base"
    if "linux,dummy-virt" in _read(tree / "compatible") or _read(tree / "hypervisor/compatible"):
        return True
    if ".metal" in firmware:  # An EC2 instance that is a whole physical machine.
        return False
    return any(mark in firmware for mark in _OTHER_VIRTUAL_FIRMWARE)


def _read(file: Path) -> str:
    """Return a file's text, or "" if this machine does not have the file."""
    try:
        return file.read_text(errors="replace").strip()
    except OSError:
        return ""
