"""Keep a gateway closed whenever it has no policy (hafw-boot.service, ADR 0067). Shell::

    python -m hafw.node.boot_guard --node gw1 --config /etc/hafw/cluster.yaml --boot

This process starts before the network, and runs until the machine is off, with or without hafwd.
While the policy's tables are missing, at a boot or after a flush, it keeps the table hafw_boot
loaded and switches forwarding off. The table is also a defence against network managers that
switch forwarding on again. It stays if this process ends.

At a boot it also guards the tunnels' networks, before any program can send to them.
"""

from __future__ import annotations

import argparse
import os
import select
import sys
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from hafw.base.errors import HafwError, KernelError, RefusedError
from hafw.base.paths import NodePaths
from hafw.base.process.notifier import Notifier
from hafw.features.tunnels.rules import guard_stored_networks
from hafw.kernel import netlink, sysctl
from hafw.kernel.nft.guard import open_ports
from hafw.kernel.nft.tables import (
    BOOT_TABLE,
    inet_table_exists,
    open_query_socket,
    open_transaction_socket,
    own_tables_exist,
)
from hafw.node.forwarding_off import role_by_keys
from hafw.policy.loader.stored_access import close_gateway, write_access

_UNKNOWN_NODE = NodePaths("node")


def find_node(name: str) -> NodePaths:
    """Return the paths of this machine's node. A wrong name is a common cause of a failed boot."""
    names = [key.parent.name for key in _UNKNOWN_NODE.etc.parent.glob("*/lease.key")]
    if len(names) == 1:
        name = names[0]
    with suppress(RefusedError):
        return NodePaths(name)
    return _UNKNOWN_NODE


def is_witness(paths: NodePaths, config_file: Path) -> bool:
    """Decide as hafwd does: by the keys, else by cluster.yaml. In doubt a node is a gateway."""
    role = role_by_keys(paths)
    if role != "unknown":
        return role == "witness"
    from hafw.config.load import load_installed_cluster

    try:
        own = load_installed_cluster(config_file).nodes.get(paths.node)
    except HafwError:
        return False
    return own is not None and own.role == "witness"


def recover_access(paths: NodePaths) -> None:
    """Store the access of a policy that no hafwd of this release has loaded. Raises HafwError."""
    from hafw.ledger.cluster_text import waiting_revision
    from hafw.ledger.revisions import running_policy
    from hafw.policy.loader.host_needs import host_needs
    from hafw.policy.reader import read_policy
    from hafw.policy.sources import Sources, unpack

    local = waiting_revision(paths)
    if pack := local.policy if local else running_policy(paths):
        file = Path("policy.yaml")
        _, policy = read_policy(file, sources=Sources(file, unpack(pack)))
        write_access(paths, host_needs(policy).access)


def guard(paths: NodePaths, notifier: Notifier, *, is_boot: bool) -> NoReturn:
    """Close or open the gateway after each nftables transaction. Raises KernelError.

    A running machine that has never had a policy stays open, because setup may be at work.
    """
    with open_transaction_socket() as transactions, open_query_socket() as queries:

        def reconcile() -> None:
            """Load or delete the table, whichever is due."""
            is_closed = inet_table_exists(BOOT_TABLE, queries)
            is_guarded = (is_boot or paths.access.exists()) and not paths.torn_down.exists()
            if own_tables_exist(queries):
                if is_closed:
                    open_ports(BOOT_TABLE)
            elif is_guarded and not is_closed:
                try:
                    close_gateway(BOOT_TABLE, paths)
                finally:
                    if not own_tables_exist(queries):  # hafwd may have restored them meanwhile.
                        sysctl.disable_forwarding()
                _say("no policy is loaded: nothing is forwarded, and only ssh_from can log in")

        reconcile()
        if inet_table_exists(BOOT_TABLE, queries) and not paths.access.exists():
            with suppress(HafwError):
                recover_access(paths)
                close_gateway(BOOT_TABLE, paths)
        if is_boot and not paths.torn_down.exists():
            try:
                guard_stored_networks(paths)
            except KernelError as error:
                _say(f"cannot guard the tunnels' networks until hafwd runs: {error}")
        notifier.ready()
        while True:
            select.select([transactions], [], [])
            netlink.notification_types(transactions)
            reconcile()


def _say(text: str) -> None:
    """Write a line to the journal."""
    sys.stderr.write(f"hafw: {text}\n")


def main(argv: list[str] | None = None) -> int:
    """Run the guard. It ends with 0 on a witness, and with 1 if it cannot filter."""
    parser = argparse.ArgumentParser(prog="hafw.node.boot_guard")
    parser.add_argument("--node", required=True)
    parser.add_argument("--config", required=True, type=Path)
    parser.add_argument("--boot", action="store_true", help="the machine is booting")
    options = parser.parse_args(argv)
    notifier = Notifier(os.environ)
    paths = find_node(options.node)
    if is_witness(paths, options.config):
        notifier.ready()
        return 0
    try:
        guard(paths, notifier, is_boot=options.boot)
    except (HafwError, OSError) as error:
        _say(f"cannot filter while no policy is loaded: {error}")
        return 1


if __name__ == "__main__":
    sys.exit(main())
