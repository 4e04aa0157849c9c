"""Protect a booting gateway until hafwd has loaded the policy (hafw-boot.service). Shell::

    python -m hafw.node.boot_guard --node gw1 --config /etc/hafw/cluster.yaml

hafwd starts after the network, so that a shutdown stops it before the network. This process starts
before the network. It switches forwarding off and loads a table that drops forwarded packets and
new incoming connections. The table is also a defence against network managers that switch
forwarding on again.

The table has the flag ``owner``: ``nft flush ruleset`` leaves it alone, and the kernel removes it
when this process ends, for whatever reason. The process ends when a policy is in force. It also
ends after `WAIT_S_MAX`, so that an operator can log in and repair a policy that does not load.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from contextlib import suppress
from pathlib import Path

from hafw.errors import HafwError
from hafw.kernel import sysctl
from hafw.kernel.nft.libnftables import Nftables
from hafw.kernel.nft.tables import BOOT_TABLE, own_tables_exist
from hafw.node.forwarding_off import role_by_keys
from hafw.node.notify import Notifier
from hafw.paths import NodePaths

WAIT_S_MAX = 120.0
POLL_S = 0.1
# ICMP carries neighbour discovery and path MTU discovery; the two ports are those of DHCP clients.
RULES = f"""
table inet {BOOT_TABLE} {{
    flags owner
    chain input {{
        type filter hook input priority filter; policy drop
        iif lo accept
        ct state established,related accept
        meta l4proto {{ 1, 2, 58 }} accept
        udp dport {{ 68, 546 }} accept
    }}
    chain forward {{
        type filter hook forward priority filter; policy drop
    }}
}}
"""


def is_witness(node: str, config_file: Path) -> bool:
    """Decide as hafwd does: by the keys, else by cluster.yaml. In doubt a node is a gateway."""
    role = role_by_keys(NodePaths(node))
    if role != "unknown":
        return role == "witness"
    from hafw.config.load import load_installed_cluster

    try:
        own = load_installed_cluster(config_file).nodes.get(node)
    except HafwError:
        return False
    return own is not None and own.role == "witness"


def guard(notifier: Notifier, wait_s: float) -> bool:
    """Filter until a policy is in force; return False if none came in time. Raises KernelError."""
    if own_tables_exist():  # After a soft reboot the kernel still has the policy.
        notifier.ready()
        return True
    sysctl.disable_forwarding()
    with Nftables() as nft:
        nft.text_cmd(RULES, f"inet {BOOT_TABLE}")
        notifier.ready()
        deadline = time.monotonic() + wait_s
        while not own_tables_exist():
            if time.monotonic() >= deadline:
                sysctl.disable_forwarding()
                return False
            time.sleep(POLL_S)
    return True


def main(argv: list[str] | None = None) -> int:
    """Run the guard. The exit code is 1 if the gateway is left without a filter."""
    parser = argparse.ArgumentParser(prog="hafw.node.boot_guard")
    parser.add_argument("--node", required=True)
    parser.add_argument("--config", required=True, type=Path)
    parser.add_argument("--wait", type=float, default=WAIT_S_MAX, metavar="SECONDS")
    options = parser.parse_args(argv)
    notifier = Notifier(os.environ)
    if is_witness(options.node, options.config):
        notifier.ready()
        return 0
    try:
        if guard(notifier, options.wait):
            return 0
        problem = f"no policy was loaded within {options.wait:g} s"
        problem += ": forwarding is off, and this gateway's own ports are now open to every "
        problem += "network, so that you can log in; see hafwctl status"
    except HafwError as error:
        problem = f"cannot filter until the policy is loaded: {error}"
    sys.stderr.write(f"hafw: {problem}\n")
    with suppress(OSError):
        NodePaths(options.node).boot_guard_ended.touch()
    return 1


if __name__ == "__main__":
    sys.exit(main())
