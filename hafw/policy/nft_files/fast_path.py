"""Find the obstacles to the fast path in a policy's nft files, as a dry run has loaded them."""

from __future__ import annotations

from typing import Any, NamedTuple

from hafw.config.attraction import cached_interfaces
from hafw.config.model import ClusterConfig
from hafw.kernel import uapi
from hafw.kernel.netlink import attributes, text
from hafw.kernel.nft.bypassed_chains import chain_obstacles, served_interfaces, timeout_obstacle
from hafw.kernel.nft.dump import INET, TableContents
from hafw.kernel.nft.rule_walk import TableWalk
from hafw.policy.compiler.names import POLICY_TABLE


class FileObstacles(NamedTuple):
    """Why a policy's nft files keep the fast path off. An empty string means that they do not."""

    first: str = ""
    in_own_table: str = ""
    """An obstacle in hafw's own table, where hafwd cannot tell a file's chains from hafw's."""

    def warnings(self, cluster: ClusterConfig) -> list[str]:
        """Return a warning if the files obstruct a fast path that cluster.yaml asks for."""
        if not self.first or cluster.fast_path.enabled is not True:
            return []
        return [
            f"an nft file keeps the fast path off: {self.first}; change the file, or set "
            "fast_path.bypass_rules in cluster.yaml"
        ]


def file_obstacles(
    cluster: ClusterConfig, node: str, compiled: dict[str, Any], loaded: TableContents
) -> FileObstacles:
    """Check the chains that `loaded` has in addition to the `compiled` ruleset."""
    if not cluster.uses_fast_path or cluster.fast_path.bypass_rules:
        return FileObstacles()
    served = served_interfaces(cached_interfaces(cluster, node))
    added = (command.get("add", {}).get("chain") for command in compiled["nftables"])
    ours = {(chain["table"], chain["name"]) for chain in added if chain}
    for (family, table), contents in {(INET, POLICY_TABLE): loaded, **loaded.beside}.items():
        walk = TableWalk(family, table, contents)
        for chain in map(attributes, contents.chains):
            if (text(chain[uapi.NFTA_CHAIN_TABLE]), text(chain[uapi.NFTA_CHAIN_NAME])) in ours:
                continue
            for reason in chain_obstacles(walk, chain, served).values():
                return FileObstacles(reason, reason if table == POLICY_TABLE else "")
        if reason := timeout_obstacle(contents.objects):
            return FileObstacles(reason)
    return FileObstacles()
