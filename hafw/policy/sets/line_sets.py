"""Fill the sets of `hafw.policy.sets.line_addresses` in the kernel. Shell.

hafwd also saves the addresses in a file. Each load of a ruleset reads that file, and fills the
sets in the same transaction, so no packet finds them empty.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv6Network

import msgspec

from hafw.base.durable import write_atomically
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.kernel import uapi
from hafw.kernel.netlink import (
    NFGENMSG_BYTES,
    NFTABLES,
    attribute,
    attributes,
    dump_nftables,
    messages,
    text,
)
from hafw.kernel.nft.batch import send_batch
from hafw.kernel.nft.messages import (
    INTERVAL_END,
    data_value,
    element_key,
    name_set,
    nft_request,
    pack_element,
    read_elements,
)
from hafw.policy.sets.line_addresses import (
    Element,
    LineAddresses,
    is_line_set,
    mapped_address,
    set_elements,
)

_TABLE = "hafw_policy"


def save_lines(paths: NodePaths, lines: LineAddresses) -> None:
    """Save the addresses for the next load of a ruleset. Raises StateError."""
    content = msgspec.json.encode(lines, enc_hook=str)
    write_atomically(paths.line_addresses, content, mode=0o600)


def saved_lines(paths: NodePaths) -> LineAddresses:
    """Return the saved addresses, or none if the file is missing or damaged."""
    try:
        content = paths.line_addresses.read_bytes()
        return msgspec.json.decode(
            content, type=LineAddresses, dec_hook=lambda _, value: IPv6Network(value)
        )
    except (OSError, msgspec.DecodeError):
        return LineAddresses()


def fill_line_sets(batch: bytes, lines: LineAddresses, cluster: ClusterConfig, node: str) -> bytes:
    """Return the netlink messages that fill the sets which `batch` creates."""
    new_set = NFTABLES | uapi.NFT_MSG_NEWSET
    created = (body[NFGENMSG_BYTES:] for kind, body in messages(batch) if kind == new_set)
    filled = b""
    for name in _names(created, cluster):
        elements = set_elements(name, lines, cluster, node)
        filled += _add(name, elements, mapped_address(name, lines, cluster))
    return filled


def update_line_sets(lines: LineAddresses, cluster: ClusterConfig, node: str) -> None:
    """Correct the loaded sets in one transaction, if one of them is wrong. Raises KernelError."""
    loaded = (content for _, content in dump_nftables(uapi.NFT_MSG_GETSET, uapi.NFPROTO_INET))
    batch = b""
    for name in _names(loaded, cluster):
        wanted = set_elements(name, lines, cluster, node)
        address = mapped_address(name, lines, cluster)
        present = set()
        present_address = b""
        for element in read_elements(_TABLE, name):
            is_end = any(element.get(uapi.NFTA_SET_ELEM_FLAGS, b""))
            present.add((element_key(element), is_end))
            present_address = data_value(element.get(uapi.NFTA_SET_ELEM_DATA, b""))
        if (present, present_address) != (set(wanted), address):
            if present:  # A deletion makes the transaction wait for an RCU grace period.
                batch += nft_request(uapi.NFT_MSG_DELSETELEM, name_set(_TABLE, name))
            batch += _add(name, wanted, address)
    if batch:
        send_batch(batch)


def _names(sets: Iterable[bytes], cluster: ClusterConfig) -> list[str]:
    """Return the names of the lines' sets among netlink descriptions of sets."""
    names = []
    for fields in map(attributes, sets if cluster.providers else ()):
        name = text(fields[uapi.NFTA_SET_NAME])
        if text(fields[uapi.NFTA_SET_TABLE]) == _TABLE and is_line_set(name):
            names.append(name)
    return names


def _add(name: str, elements: list[Element], address: bytes) -> bytes:
    """Return the netlink message that adds elements to a set, or b"" without elements.

    `address` is the elements' value if the set is a map.
    """
    if not elements:
        return b""
    value = b""
    if address:
        value = attribute(uapi.NFTA_SET_ELEM_DATA, attribute(uapi.NFTA_DATA_VALUE, address))
    packed = [pack_element(key, INTERVAL_END if is_end else value) for key, is_end in elements]
    listed = attribute(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, b"".join(packed))
    body = name_set(_TABLE, name) + listed
    return nft_request(uapi.NFT_MSG_NEWSETELEM, body, uapi.NLM_F_CREATE)
