"""The process of hafw-lease@GROUP.service, which lives as long as this node is ACTIVE. Shell::

    python -m hafw.features.roles.lease_unit NODE GROUP

The group's systemd target is bound to this service. So systemd stops the target when the lease
ends, even if all of hafw's daemons hang, and nobody can start the target on a BACKUP.
"""

from __future__ import annotations

import os
import socket
import sys
import time

from cluster.gate.deadlines import GateReader
from hafw.base.errors import HafwError, StateError
from hafw.base.paths import NodePaths
from hafw.features.roles.record import read_record

FEED_S = 0.5


def wait_for_end_of_term(node: str, group: str) -> None:
    """Block, feeding systemd's watchdog, until the node's current ACTIVE term for a group ends.

    Raises HafwError if the node is not ACTIVE.
    """
    paths = NodePaths(node)
    index = read_record(paths).indexes.get(group)
    if index is None:
        raise StateError(f"no hafwd runs with groups.{group}.systemd_target on {node}")
    gate = GateReader.open(paths)
    if not (term := gate.term(index)):
        raise StateError(f"{node} is not ACTIVE for {group}")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        address = os.environ["NOTIFY_SOCKET"]
        address = f"\0{address[1:]}" if address.startswith("@") else address
        systemd.sendto(f"READY=1\nSTATUS=ACTIVE since epoch {term}".encode(), address)
        fed_at = time.monotonic()
        while gate.term(index) == term:
            if time.monotonic() - fed_at >= FEED_S:
                fed_at = time.monotonic()
                systemd.sendto(b"WATCHDOG=1", address)
            time.sleep(gate.left_s(index))


if __name__ == "__main__":
    try:
        wait_for_end_of_term(*sys.argv[1:])
    except HafwError as error:
        sys.exit(f"hafw-lease: error: {error}")
