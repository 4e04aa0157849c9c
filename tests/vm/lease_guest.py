"""Run gw1's real gate and hafw-leased without the other daemons, which emulation makes slow.

The policy's tables are empty, and the cluster runs without replication.
"""

import subprocess
from pathlib import Path

from cluster.leased.daemon import main
from hafw.config.inherited import inherited_cluster
from hafw.features.network.node_setup import prepare_node
from hafw.kernel.nft.tables import OWN_TABLES

if __name__ == "__main__":
    config = inherited_cluster()
    print(prepare_node(config, "gw1"), flush=True)
    subprocess.run(["nft", "; ".join(f"add table inet {name}" for name in OWN_TABLES)], check=True)
    for setting in ("ipv4/ip_forward", "ipv6/conf/all/forwarding"):
        Path("/proc/sys/net", setting).write_text("1")
    main()
