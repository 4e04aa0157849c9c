"""Attach ``bpf/look_answer.bpf.c``, with which a holder answers looks from its card's MAC. Shell.

The answer is a marked request for the VIP with the best rank (ADR 0073). It says nothing about the
VIP's MAC, and every release that looks stands back for it. A provider must see only one MAC, so on
its line both the request and the answer are broadcasts from the line's MAC. The answer there is an
ARP reply, for which an Open vSwitch bond too returns the MAC to the holder.

The program is attached without a link, so it lives as long as the group's interface and outlives
every daemon. Its name contains a hash of its answers. All functions work in the caller's network
namespace and may raise KernelError.
"""

from __future__ import annotations

import errno
import hashlib
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from cluster.gate.own_packets import address_key
from hafw.base.errors import KernelError
from hafw.base.frames import as_reply
from hafw.base.version import RELEASE
from hafw.config.attraction.model import GroupInterface
from hafw.config.attraction.provider_line import look_address
from hafw.kernel import bpf
from hafw.kernel.bpf_loader import load_compiled
from hafw.kernel.claims import HOLDER_RANK, marked_probe
from hafw.kernel.device_list import DeviceState

_PREFIX = "hafw_la_"
_ANSWER_BYTES = 94
"""ND_BYTES in the program."""


class LookAnswer(NamedTuple):
    """The program that one of a group's interfaces needs, on a card with the MAC `card_mac`."""

    interface: GroupInterface
    ifindex: int
    card_mac: str

    @property
    def name(self) -> str:
        """The program's name in the kernel."""
        parts = RELEASE, sorted(self._frames().items())
        digest = hashlib.sha256(str(parts).encode()).hexdigest()
        return _PREFIX + digest[:7]

    def load(self) -> int:
        """Load the program, and return its descriptor."""
        with bpf.closing(bpf.create_hash("hafw_answers", self._frames())) as answers_fd:
            maps = {"answers": answers_fd}
            return load_compiled("look_answer", "hafw_answer_look", self.name, maps=maps)

    def attach(self) -> None:
        """Attach the program behind the gate, or atomically in the place of its predecessor."""
        place = self.ifindex, bpf.TCX_INGRESS, self.interface.name
        with bpf.closing(self.load()) as fd:
            if earlier := bpf.tcx_named(_PREFIX, *place):
                with bpf.closing(bpf.open_program(earlier[0])) as old_fd:
                    bpf.tcx_replace(old_fd, fd, *place)
            else:
                bpf.tcx_add(fd, *place)

    def is_outdated(self) -> bool:
        """Return True if the interface still exists, and lacks this program."""
        try:
            return not bpf.tcx_named(self.name, self.ifindex, bpf.TCX_INGRESS, self.interface.name)
        except KernelError as error:
            if error.errno != errno.ENODEV:
                raise
            return False

    def _frames(self) -> dict[bytes, bytes]:
        """Return the entries of the program's map."""
        if self.interface.provider:
            address = look_address(self.interface)
            frame = as_reply(marked_probe(self.interface.mac, address, HOLDER_RANK))
            return {address_key(address): frame.ljust(_ANSWER_BYTES, b"\0")}
        frames = {}
        for vip in self.interface.vips:
            frame = marked_probe(self.card_mac, vip, HOLDER_RANK)
            frames[address_key(vip)] = frame.ljust(_ANSWER_BYTES, b"\0")
        return frames


def outdated_look_answers(
    interfaces: Iterable[GroupInterface], devices: Iterable[DeviceState]
) -> Iterator[LookAnswer]:
    """Yield the programs that are missing on the existing lines and Ethernet interfaces."""
    by_name = {device.name: device for device in devices}
    for interface in interfaces:
        device = by_name.get(interface.name)
        card = by_name.get(interface.parent)
        is_asked = interface.provider or (interface.vips and not interface.routed)
        if not is_asked or device is None or card is None:
            continue
        answer = LookAnswer(interface, device.ifindex, card.mac)
        if answer.is_outdated():
            yield answer
