"""Remove everything that hafw has created in the kernel. Shell::

    python -m hafw.node.network.removal --node gw1 --config /etc/hafw/cluster.yaml

The node's daemons are stopped first, including those that a dead hafwd left behind. Then
forwarding is switched off, and only then are the rules removed, so that nothing passes unfiltered.
The table hafw_removed keeps the gateway's ports closed. Where hafw has no rules, as on a witness,
forwarding and the ports stay as they are. The only file that changes is /etc/resolv.conf, if hafw
has made it a link.
"""

from __future__ import annotations

import argparse
import os
import select
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from hafw.base.errors import HafwError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.config.load import parse_cluster
from hafw.config.model import ClusterConfig
from hafw.features.network.bridge_netfilter import restore_sysctls
from hafw.features.network.node_setup import teardown_node
from hafw.features.network.shaping import set_shapers
from hafw.features.providers.kernel import remove_lines
from hafw.features.providers.programs import remove_programs
from hafw.features.providers.transit_path import remove_transit
from hafw.features.services.name_servers import restore_resolv_conf
from hafw.features.static_routes import set_static_routes
from hafw.features.tunnels.rules import guard_networks
from hafw.features.uplinks.own_route import set_detours
from hafw.kernel import sysctl
from hafw.kernel.nft.batch import delete_tables_batch, send_batch
from hafw.kernel.nft.dump import INET
from hafw.kernel.nft.synproxy_anchor import SYNPROXY_TABLE
from hafw.kernel.nft.tables import (
    BOOT_TABLE,
    OWN_TABLES,
    REMOVED_TABLE,
    START_TABLE,
    file_tables,
    inet_table_exists,
)
from hafw.ledger.cluster_text import current_text
from hafw.policy.loader.stored_access import close_gateway
from hafw.policy.loader.uplink_routes import update_uplink_routes

STOP_S = 10.0
"""How long each daemon gets to stop. hafwd stops its main children within half of that."""


def stop_daemons(paths: NodePaths) -> Iterator[str]:
    """Stop the node's daemons in hafwd's order, killing those that hang; yield a line for each."""
    for daemon in (
        "hafwd",
        "leased",
        "syncd",
        "raftd",
        "classd",
        "roled",
        "acctd",
        "probed",
        "healthd",
        "awsd",
    ):
        pid = running_pid(paths, daemon)
        if pid is None:
            continue
        with suppress(ProcessLookupError):
            pidfd = os.pidfd_open(pid)
            try:
                signal.pidfd_send_signal(pidfd, signal.SIGTERM)
                if not select.select([pidfd], [], [], STOP_S)[0]:
                    signal.pidfd_send_signal(pidfd, signal.SIGKILL)
                    select.select([pidfd], [], [], STOP_S)
            finally:
                os.close(pidfd)
        yield f"stopped {daemon} (pid {pid})"


def remove_rules(paths: NodePaths) -> Iterator[str]:
    """Switch forwarding off and replace hafw's tables by an input filter; yield a line per step.

    Nothing is changed if there are no such tables. Raises HafwError.
    """
    own = (*OWN_TABLES, SYNPROXY_TABLE, BOOT_TABLE, START_TABLE)
    tables = [(INET, table) for table in own if inet_table_exists(table)] + file_tables()
    if not tables:
        return
    sysctl.disable_forwarding()
    yield "forwarding is off"
    close_gateway(REMOVED_TABLE, paths)
    yield (
        "until the next boot, only ssh_from can connect to this machine; to open its ports: "
        f"nft delete table inet {REMOVED_TABLE}"
    )
    with suppress(OSError):
        paths.torn_down.touch()
    send_batch(delete_tables_batch(tables))
    for _, table in tables:
        yield f"removed the nftables table {table}"


def installed_config(node: str, file: Path) -> ClusterConfig:
    """Return what the node has run last, because its file may be a draft. Raises ConfigError."""
    return parse_cluster(file, current_text(NodePaths(node), file))


def _remove_routing_rules() -> Iterator[str]:
    """Remove hafw's ip rules, routes and shapers, and name those of tunnels and uplinks."""
    if guard_networks([]):
        yield "removed the rules for tunnels' networks"
    set_static_routes([])
    set_shapers([])
    had_detours = set_detours({})
    if update_uplink_routes([]).changed or had_detours:
        yield "removed the routes of uplinks"


def _remove_lines(config: ClusterConfig, node: str) -> Iterator[str]:
    """Remove the programs, addresses and routes of providers, and say so if there are any."""
    directories = list(NodePaths(node).providers.glob("*"))
    for directory in directories:
        remove_programs(directory)
    if directories and node in config.nodes:
        remove_lines(config.nodes[node].id)
        yield "removed the addresses and routes of providers"


def main(argv: list[str] | None = None) -> int:
    """Remove the node's daemons, rules, routes and devices; return 1 if something is left."""
    parser = argparse.ArgumentParser(prog="hafw.node.network.removal")
    parser.add_argument("--node", required=True)
    parser.add_argument("--config", required=True, type=Path)
    options = parser.parse_args(argv)
    steps: list[Callable[[], Iterator[str]]] = [
        lambda: stop_daemons(NodePaths(options.node)),
        lambda: remove_rules(NodePaths(options.node)),
        lambda: restore_resolv_conf(NodePaths(options.node)),
        _remove_routing_rules,
        lambda: iter(remove_transit()),
        lambda: _remove_lines(installed_config(options.node, options.config), options.node),
        lambda: iter(teardown_node(installed_config(options.node, options.config), options.node)),
        lambda: iter(restore_sysctls(NodePaths(options.node).run)),
    ]
    code = 0
    for step in steps:
        try:
            for line in step():
                sys.stdout.write(f"hafw: {line}\n")
        except HafwError as error:
            sys.stderr.write(f"hafw: error: {error}\n")
            code = 1
    return code


if __name__ == "__main__":
    sys.exit(main())
