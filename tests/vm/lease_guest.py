"""Run gw1's real gate and hafw-leased without the other daemons, which emulation makes slow.

The policy's tables are empty, and a child process sends the beacons of hafw-syncd.
"""

import os
import socket
import subprocess
import time
from contextlib import suppress
from pathlib import Path

from cluster.leased.daemon import main
from hafw.config.inherited import inherited_cluster
from hafw.ipc.messages import SyncBeacon, encode
from hafw.kernel.nft.tables import OWN_TABLES
from hafw.node.network.setup import prepare_node
from hafw.paths import NodePaths


def send_beacons(interval_s):
    beacon = encode(SyncBeacon({1: True}, {}, [], 0))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        while True:
            with suppress(OSError):  # hafw-leased is still starting.
                sender.sendto(beacon, str(NodePaths("gw1").leased_socket))
            time.sleep(interval_s)


if __name__ == "__main__":
    config = inherited_cluster()
    print(prepare_node(config, "gw1"), flush=True)
    subprocess.run(["nft", "; ".join(f"add table inet {name}" for name in OWN_TABLES)], check=True)
    for setting in ("ipv4/ip_forward", "ipv6/conf/all/forwarding"):
        Path("/proc/sys/net", setting).write_text("1")
    if os.fork() == 0:
        send_beacons(config.sync.beacon_ms / 1000)
    main()
