"""Name the WireGuard peers that earlier files would admit again (ADR 0078). Pure.

Every file in WireGuard's format counts, because a hook may load any of them.
"""

from __future__ import annotations

from hafw.features.services.bundle import FileMap, contents_of
from hafw.features.services.wireguard_file import peers_in


def returning_peers(in_force: FileMap, earlier: FileMap) -> list[str]:
    """Return a line for each peer that only the earlier files admit with its keys."""
    present = contents_of(in_force)
    lines = []
    for path, content in sorted(contents_of(earlier).items()):
        admitted = peers_in(present.get(path, b""))
        for key, peer in peers_in(content).items():
            if key in admitted and admitted[key].preshared_key == peer.preshared_key:
                continue
            networks = ", ".join(sorted(map(str, peer.networks))) or "no address"
            keys = ", with its earlier preshared key" if key in admitted else ""
            name = f"{peer.name}: " if peer.name else ""
            lines.append(f"{name}{key} ({networks}) in {path}{keys}")
    return lines
