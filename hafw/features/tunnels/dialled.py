"""Read and write which VIP each peer of a tunnel has dialled (ADR 0062). Shell.

The kernel records that in sets of the ruleset (`hafw.policy.compiler.dialled`). The ACTIVE gateway
reads them for its reports, and the other gateways write the reported VIPs into their own sets.
Each gateway also writes the providers' addresses into the ruleset.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Collection, Iterable, Mapping
from ipaddress import ip_address

from msgspec.structs import replace

from hafw.base.errors import KernelError
from hafw.config.model import ClusterConfig
from hafw.features.uplinks.flow_cleanup import uplink_grace_s
from hafw.features.uplinks.line_state import LineState
from hafw.kernel import uapi
from hafw.kernel.netlink import attribute
from hafw.kernel.nft.batch import send_batch
from hafw.kernel.nft.messages import (
    data_value,
    element_key,
    name_set,
    nft_request,
    pack_element,
    read_elements,
)
from hafw.policy.compiler.dialled_sets import REMEMBERED_S, DialledSet, dialled_sets
from hafw.policy.compiler.names import POLICY_TABLE
from hafw.policy.loader.uplink_routes import LoadedUplink
from hafw.status.report import PeerEndpoint

_TIMEOUT = attribute(uapi.NFTA_SET_ELEM_TIMEOUT, struct.pack("!Q", REMEMBERED_S * 1000))


class DialledVips:
    """The sets of one gateway's tunnels. The methods block, and raise KernelError."""

    def __init__(self, config: ClusterConfig, node_name: str) -> None:
        self._config = config
        ports = config.nodes[node_name].segments
        self._segments = {port.device: name for name, port in ports.items()}
        for name in config.providers:
            self._segments[config.devices[name].on(node_name)] = name
        self._grace_s = {
            segment: uplink_grace_s(config, node_name, interface)
            for interface, segment in self._segments.items()
        }
        self._uplink_segments: set[str] = set()
        self._down_since: dict[str, float] = {}
        self._failed: set[str] = set()
        """The segments whose uplinks have been down for longer than a failover takes."""
        self._strangers: dict[str, set[bytes]] = {}
        """The elements of each set that belonged to no peer when it was last read."""

    def follow_uplinks(self, uplinks: Mapping[LoadedUplink, str], *, now: float) -> set[str]:
        """Forget who has dialled an uplink that has failed, so that they get packets by another.

        `uplinks` has the reason why each uplink is down, or "". Return the tunnels that had such
        peers.
        """
        segments = set()
        working = set()
        for uplink, why_down in uplinks.items():
            if segment := self._segments.get(uplink.device):
                segments.add(segment)
                if not why_down:
                    working.add(segment)
        self._uplink_segments = segments
        since = {segment: self._down_since.get(segment, now) for segment in segments - working}
        self._down_since = since
        failed = {segment for segment in since if now - since[segment] >= self._grace_s[segment]}
        if all(uplinks.values()):
            failed = set()  # No other way is better.
        moved = set()
        for device in self._config.devices:
            for dialled in self._sets(device):
                if dialled.segment in failed - self._failed and (members := _read(dialled.name)):
                    _change(dialled.name, remove=members)
                    moved.add(device)
        self._failed = failed
        return moved

    def follow_lines(self, lines: Mapping[str, LineState]) -> set[str]:
        """Write the providers' addresses. Return the tunnels whose peers get a new one."""
        moved = set()
        for device, config in self._config.devices.items():
            for dialled in self._sets(device):
                if dialled.vip or dialled.segment not in lines:
                    continue
                addresses = lines[dialled.segment].addresses
                source = next((own.packed for own in addresses if own.version == 4), b"")
                is_new = _set_source(dialled.source_map, config.vip_port or 0, source)
                if is_new and source and _read(dialled.name):
                    moved.add(device)
        return moved

    def read(self, device: str, peers: Collection[PeerEndpoint]) -> list[PeerEndpoint]:
        """Return all `peers` of a tunnel with the VIPs that they have dialled.

        Anybody can send to the tunnel's port. A sender that is no peer in two consecutive calls is
        therefore removed.
        """
        keys = {peer: _key(peer) for peer in peers}
        vips: dict[bytes, str] = {}
        for dialled in self._sets(device):
            senders = _read(dialled.name)
            vips |= dict.fromkeys(senders, dialled.label)
            strangers = senders.difference(keys.values())
            expelled = strangers & self._strangers.get(dialled.name, set())
            self._strangers[dialled.name] = strangers - expelled
            _change(dialled.name, remove=expelled)
        return [replace(peer, dialled=vips.get(key, "")) for peer, key in keys.items()]

    def write(self, device: str, peers: Collection[PeerEndpoint]) -> None:
        """Make a tunnel's sets hold exactly these peers, except on uplinks that have failed."""
        for dialled in self._sets(device):
            wanted = set()
            if dialled.segment not in self._failed:
                wanted = {_key(peer) for peer in peers if peer.dialled == dialled.label}
            present = _read(dialled.name)
            _change(dialled.name, add=wanted - present, remove=present - wanted)

    def _sets(self, device: str) -> list[DialledSet]:
        """Return the sets that the policy in force has for a tunnel."""
        return dialled_sets(self._config, device, self._uplink_segments)


def _key(peer: PeerEndpoint) -> bytes:
    """Return a peer's address and port as a set element, in which each part fills whole words."""
    host, _, port = peer.endpoint.rpartition(":")
    address = host.strip("[]").partition("%")[0]
    return ip_address(address).packed + struct.pack("!H2x", int(port))


def _read(name: str) -> set[bytes]:
    """Return the elements of a set, or none if the policy in force lacks the set."""
    try:
        return set(map(element_key, read_elements(POLICY_TABLE, name)))
    except KernelError as error:
        if error.errno != errno.ENOENT:
            raise
        return set()


def _set_source(name: str, port: int, source: bytes) -> bool:
    """Make a map give this address for a port, or none for b"". Return True if it has changed."""
    key = struct.pack("!H", port)
    wanted = {key: source} if source else {}
    named = name_set(POLICY_TABLE, name)
    batch = nft_request(uapi.NFT_MSG_DELSETELEM, named)
    if source:
        data = attribute(uapi.NFTA_SET_ELEM_DATA, attribute(uapi.NFTA_DATA_VALUE, source))
        element = attribute(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, pack_element(key, data))
        batch += nft_request(uapi.NFT_MSG_NEWSETELEM, named + element, uapi.NLM_F_CREATE)
    try:
        present = {
            element_key(found): data_value(found[uapi.NFTA_SET_ELEM_DATA])
            for found in read_elements(POLICY_TABLE, name)
        }
        if present != wanted:
            send_batch(batch)
    except KernelError as error:
        if error.errno != errno.ENOENT:
            raise
        return False
    return present != wanted


def _change(name: str, *, add: Iterable[bytes] = (), remove: Iterable[bytes] = ()) -> None:
    """Add and remove elements of a set. Do nothing if the set or an element has just gone."""
    named = name_set(POLICY_TABLE, name)
    requests = []
    for key in remove:
        element = attribute(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, pack_element(key))
        requests.append(nft_request(uapi.NFT_MSG_DELSETELEM, named + element))
    for key in add:
        element = attribute(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, pack_element(key, _TIMEOUT))
        requests.append(nft_request(uapi.NFT_MSG_NEWSETELEM, named + element, uapi.NLM_F_CREATE))
    try:
        if requests:
            send_batch(b"".join(requests))
    except KernelError as error:
        if error.errno != errno.ENOENT:
            raise
