"""Read the MACs that the loaded ruleset tells apart from others. Shell."""

from __future__ import annotations

from hafw.kernel import uapi
from hafw.kernel.netlink import attributes, dump_nftables, text
from hafw.kernel.nft.messages import element_key, read_elements
from hafw.policy.compiler.names import POLICY_TABLE

_MAC_BYTES = 6


def read_named_macs(most: int) -> set[bytes] | None:
    """Return the MACs in the sets of the policy and of its live lists. Raises KernelError.

    The result is None if no policy is loaded. It is cut short once it has more than `most`.
    """
    found: set[bytes] = set()
    is_loaded = False
    for _, content in list(dump_nftables(uapi.NFT_MSG_GETSET, uapi.NFPROTO_INET)):
        fields = attributes(content)
        if text(fields[uapi.NFTA_SET_TABLE]) != POLICY_TABLE:
            continue
        is_loaded = True
        if int.from_bytes(fields[uapi.NFTA_SET_KEY_LEN]) != _MAC_BYTES:
            continue
        starts: list[int] = []
        ends: list[int] = []
        for element in read_elements(POLICY_TABLE, text(fields[uapi.NFTA_SET_NAME])):
            is_end = any(element.get(uapi.NFTA_SET_ELEM_FLAGS, b""))
            if key := int.from_bytes(element_key(element)):
                (ends if is_end else starts).append(key)
        ends.sort(reverse=True)
        for start in sorted(starts):
            while ends and ends[-1] <= start:
                ends.pop()
            end = min(ends[-1] if ends else start + 1, start + 1 + most)
            found.update(mac.to_bytes(_MAC_BYTES) for mac in range(start, end))
            if len(found) > most:
                return found
    return found if is_loaded else None
