"""Set up the way on which inspected packets reach the engine of any gateway (ADR 0025). Shell.

The policy queues packets itself, except between the interfaces in the set `inspect_devices`. An
interface enters that set by its index, once it has the program that diverts the packets. The
programs outlive hafwd. So a failed set-up or a recreated interface leads to the local engine, and
never around it. All functions may raise KernelError, StateError or OSError.
"""

from __future__ import annotations

import errno
import hashlib
import os
import sys
from contextlib import ExitStack, suppress

from hafw.base.errors import HafwError, KernelError
from hafw.base.paths import NodePaths
from hafw.config.attraction import group_interfaces
from hafw.config.model import ClusterConfig
from hafw.kernel import bpf, bpf_inspection, uapi
from hafw.kernel.bpf_inspection import InspectionPage
from hafw.kernel.bpf_loader import load_compiled
from hafw.kernel.device_list import index_of, read_devices
from hafw.kernel.netlink import attribute, host_number
from hafw.kernel.nft.batch import send_batch
from hafw.kernel.nft.inspection_device import DEVICE, ensure_device, remove_device
from hafw.kernel.nft.messages import (
    element_key,
    name_set,
    nft_request,
    pack_element,
    read_elements,
)
from hafw.policy.compiler.names import INSPECT_DEVICES_SET, POLICY_TABLE

_PREFIX = "hafw_i_"


class InspectionPath:
    """The interface, the programs and the set of one gateway."""

    def __init__(self, config: ClusterConfig, paths: NodePaths) -> None:
        self._config = config
        self._paths = paths
        self._programs: dict[str, int] = {}
        self._map_ids: list[int] = []

    def reconcile(self, *, inspects: bool) -> InspectionPage | None:
        """Follow the policy in the kernel. Return the page, or None if nothing is shared."""
        listed = _listed_devices() if inspects else None
        if listed is None:
            self.close()
            remove_inspection_path(self._paths)
            return None
        try:
            page, ready = self._set_up()
        except (HafwError, OSError):
            if listed:
                _list_devices(set())
            raise
        if ready != listed:
            _list_devices(ready)
        return page

    def close(self) -> None:
        """Close the programs' descriptors. The programs stay attached."""
        self._map_ids = []
        while self._programs:
            os.close(self._programs.popitem()[1])

    def _set_up(self) -> tuple[InspectionPage, set[int]]:
        """Repair the path, and return the page and the interfaces that divert packets."""
        node = self._config.nodes[self._paths.node]
        index = ensure_device()
        self._load_programs()
        page = bpf_inspection.open_page(self._paths)
        page.node = node.id
        page.queue_ifindex = index
        page.tag[:] = hashlib.sha256(f"{self._config.name} inspection".encode()).digest()[:3]
        self._attach("accepted", DEVICE, bpf.TCX_EGRESS)
        for name, link in node.links.items():
            if node.segment_of(name) is None:  # A host on a segment could forge such frames.
                self._attach("receive", link.device, bpf.TCX_INGRESS)
        ready = set()
        for interface in group_interfaces(self._config, self._paths.node):
            # A gate must run first. But a frame must get the virtual MAC only when it leaves.
            ready.add(self._attach("divert", interface.name, bpf.TCX_EGRESS))
            ready.add(self._attach("divert", interface.parent, bpf.TCX_EGRESS, first=True))
        return page, ready - {0}

    def _load_programs(self) -> None:
        """Load the programs, unless this process has done so with the maps that are pinned."""
        with ExitStack() as stack:
            page = stack.enter_context(bpf.closing(bpf_inspection.open_page_map(self._paths)))
            maps = {
                name: stack.enter_context(bpf.closing(open_map(self._paths).fd))
                for name, open_map in (
                    ("owners", bpf_inspection.open_owners),
                    ("departures", bpf_inspection.open_departures),
                )
            }
            if (ids := [bpf.map_id(fd) for fd in (page, *maps.values())]) == self._map_ids:
                return
            self.close()
            for name in ("divert", "receive", "accepted"):
                self._programs[name] = load_compiled(
                    "inspect", f"hafw_inspect_{name}", _PREFIX + name, page=page, maps=maps
                )
            self._map_ids = ids

    def _attach(self, program: str, device: str, hook: int, *, first: bool = False) -> int:
        """Attach a program in the place of an earlier one. Return the interface's index, or 0."""
        if not (index := index_of(device)):
            return 0
        fd = self._programs[program]
        earlier = bpf.tcx_named(_PREFIX, index, hook, device)
        if not earlier:
            bpf.tcx_add(fd, index, hook, device, first=first)
        elif earlier[0] != bpf.program_info(fd).id:
            with bpf.closing(bpf.open_program(earlier[0])) as old:
                bpf.tcx_replace(old, fd, index, hook, device)
        return index


def remove_inspection_path(paths: NodePaths) -> None:
    """Remove what `InspectionPath` has created, if there is anything."""
    if not index_of(DEVICE):
        return
    if _listed_devices():
        _list_devices(set())
    for device in read_devices():
        for hook in (bpf.TCX_INGRESS, bpf.TCX_EGRESS):
            with suppress(KernelError):  # The interface has just been deleted.
                bpf.tcx_remove_named(_PREFIX, device.ifindex, device.name, hook)
    if paths.bpf.is_dir():
        page = bpf_inspection.open_page(paths)
        page.engine_until_ns = page.queue_ifindex = 0
        bpf_inspection.remove_flow_maps(paths)
    remove_device()


def _listed_devices() -> set[int] | None:
    """Return the interface indexes in the policy's set, or None if it has no such set."""
    try:
        elements = read_elements(POLICY_TABLE, INSPECT_DEVICES_SET)
        return {host_number(element_key(element)) for element in elements}
    except KernelError as error:
        if error.errno != errno.ENOENT:
            raise
        return None


def _list_devices(indexes: set[int]) -> None:
    """Replace the contents of the policy's set in one transaction."""
    named = name_set(POLICY_TABLE, INSPECT_DEVICES_SET)
    elements = b"".join(pack_element(index.to_bytes(4, sys.byteorder)) for index in indexes)
    listed = attribute(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, elements)
    added = nft_request(uapi.NFT_MSG_NEWSETELEM, named + listed, uapi.NLM_F_CREATE)
    send_batch(nft_request(uapi.NFT_MSG_DELSETELEM, named) + added)
