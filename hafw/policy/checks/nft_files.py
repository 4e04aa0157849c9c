"""What an nft file says as on a single router, and a cluster needs otherwise. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator

from hafw.config.model import ClusterConfig
from hafw.policy.file.model import Policy
from hafw.policy.tables.site import Site


def file_warnings(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    """The first line of each kind."""
    files = policy.nft_text
    site = Site(policy, cluster, next(iter(cluster.groups.values())).order[0])
    kinds = {
        r"\bmasquerade\b": "masquerade takes the device's own address, which dies with its node; "
        "on a segment write snat ip to $SEGMENT_vip4",
        r"\bct\s+mark\s+(?:[!=]=\s*|eq\s+|ne\s+|v?map\s*)?[\d{$@]": "hafw's bits are in the ct "
        "mark, too; compare ct mark & 0xffff",
    }
    for pattern, words in kinds.items():
        if found := files.find(pattern):
            yield f"{found[0].file}:{found[0].number}: {words}"
    said = [(line, line.text.partition("#")[0]) for line in files.lines]
    for segment in filter(site.virtual_devices, site.segments):
        device, virtual = site.device(segment), site.virtual_devices(segment)[0]
        defined = re.compile(rf"define\s+(\w+)\s*=(?!.*{virtual}).*\b{re.escape(device)}\b")
        names = [re.escape(device), *(m[1] for _, words in said if (m := defined.search(words)))]
        comes = re.compile(
            rf'\biif(?:name)?\s+(?:!=\s*|vmap\s*)?(?:{{[^}}]*)?["$]?\b(?:{"|".join(names)})(?![\w.])'
        )
        for line, words in said:
            if comes.search(words) and virtual not in words:
                yield (
                    f"{line.file}:{line.number}: what is forwarded or for a VIP comes in by "
                    f"{virtual}, not {device}; write iifname ${segment}_in"
                )
                break
