"""Work out which nodes would still reach each other after a loss. Pure.

The paths between two nodes are those of cluster.yaml, less the ones that either node reports as
silent. Every node therefore comes to the same result, also about paths that it is not on.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from cluster.leased.heartbeat_paths import plan_paths
from hafw.base.conditions import Condition, hafwd, paths, status
from hafw.base.ipc.messages import LeasedStatus
from hafw.config.model import ClusterConfig
from hafw.config.segments import segment_paths
from hafw.status.evidence import Evidence


class Loss(NamedTuple):
    """The nodes that are gone, and the pairs of a node and a link or segment that it has lost."""

    nodes: frozenset[str] = frozenset()
    ports: frozenset[tuple[str, str]] = frozenset()


NO_LOSS = Loss()


class Connectivity:
    """The working heartbeat paths between any two nodes, and what those paths depend on."""

    def __init__(
        self, config: ClusterConfig, node: str, leased: LeasedStatus, evidence: Evidence
    ) -> None:
        self._config = config
        self._evidence = evidence
        self._paths: defaultdict[frozenset[str], set[str]] = defaultdict(set)
        self._silent: defaultdict[frozenset[str], set[str]] = defaultdict(set)
        self._port_losses: dict[tuple[str, str], Loss] = {}
        self._detours: dict[str, set[str]] = {}
        self._forwarded: list[Condition] = []
        for name in config.nodes:
            self._add_paths(name)
            self._add_ports(name)
        for peer in leased.peers:
            pair = frozenset((node, config.node_name(peer.node_id)))
            self._paths[pair] = {link.name for link in peer.links}
            self._silent[pair] |= {link.name for link in peer.links if not link.alive}
        for pair, silent in self._silent.items():
            self._paths[pair] -= silent

    def _add_paths(self, name: str) -> None:
        """Add a node's configured paths, and what it reports about paths."""
        for plan in plan_paths(self._config, name):
            for peer_id in plan.peers:
                self._paths[frozenset((name, self._config.node_name(peer_id)))].add(plan.name)
        kinds = status.LINK_UNREACHABLE, status.OPTIONAL_LINK_UNREACHABLE
        for silence in self._evidence.of(name, *kinds):
            path = silence.fields.get("link") or silence.fields.get("segment")
            self._silent[frozenset((name, str(silence.fields["peer"])))].add(str(path))
        self._forwarded += self._evidence.of(name, paths.LINK_FORWARDED)

    def _add_ports(self, name: str) -> None:
        """Group a node's links and segments by the interface that carries them."""
        node = self._config.nodes[name]
        underlay = self._evidence.underlay.get(name, {})
        devices = {path: port.device for path, port in node.segments.items()}
        devices |= {path: link.device for path, link in node.links.items()}
        by_interface: defaultdict[str, list[tuple[str, str]]] = defaultdict(list)
        for path, device in devices.items():
            by_interface[underlay.get(device, device)].append((name, path))
        for ports in by_interface.values():
            self._port_losses |= dict.fromkeys(ports, Loss(ports=frozenset(ports)))

    def port_loss(self, name: str, path: str) -> Loss:
        """Return what a node loses together with its port on a link or segment."""
        return self._port_losses[name, path]

    def lost_segments(self, name: str, loss: Loss) -> set[str]:
        """Return the segments that a loss takes from a node."""
        lost = {path for node, path in loss.ports if node == name}
        return {path for path in lost if path in self._config.nodes[name].segments}

    def between(self, one: str, other: str, loss: Loss = NO_LOSS) -> set[str]:
        """Return the links and segments that would carry heartbeats between two nodes."""
        pair = frozenset((one, other))
        if pair & loss.nodes:
            return set()
        lost = {path for name, path in loss.ports if name in pair}
        lost |= {str(link.fields["link"]) for link in self.not_forwarded(one, other, loss)}
        return self._paths[pair] - lost

    def not_forwarded(self, one: str, other: str, loss: Loss) -> list[Condition]:
        """Return the links between two nodes that a third one would no longer forward."""
        pair = frozenset((one, other))
        found = []
        for link in self._forwarded:
            gateway = str(link.fields["observer"])
            joins = link.fields["peer"] in pair and link.fields["link"] in self._paths[pair]
            fails = gateway in loss.nodes or self.lost_segments(gateway, loss)
            if joins and fails and gateway not in pair:
                found.append(link)
        return found

    def cut_off(self, name: str, others: Iterable[str], loss: Loss) -> list[str]:
        """Return those of `others` to which a node would lose its last path."""
        reached = (other for other in others if self.between(name, other))
        return sorted(other for other in reached if not self.between(name, other, loss))

    def silent_segments(self, one: str, other: str) -> set[str]:
        """Return the paths on which two nodes miss each other, with shared links as segments."""
        silent = self._silent[frozenset((one, other))]
        return {self._config.segment_links.get(path, path) for path in silent}

    def replicates(self, one: str, other: str, loss: Loss) -> bool:
        """Return True if two gateways would keep a link, or a segment that may replace it."""
        if self._links(one, other, loss):
            return True
        if one not in self._detours:
            self._detours[one] = {path.segment for path in segment_paths(self._config, one)}
        dead = self.lost_segments(one, loss) | self.lost_segments(other, loss)
        usable = self._detours[one] - dead - self.silent_segments(one, other)
        return not usable.isdisjoint(self._config.nodes[other].segments)

    def relays(self, one: str, other: str, loss: Loss) -> bool:
        """Return True if two gateways would keep a link that passes relayed packets."""
        links = self._links(one, other, loss)
        for name, peer in ((one, other), (other, one)):
            for blocked in self._evidence.of(name, hafwd.RELAY_LINK_BLOCKED):
                if blocked.fields["peer"] == peer:
                    links.discard(str(blocked.fields["link"]))
        return bool(links)

    def _links(self, one: str, other: str, loss: Loss) -> set[str]:
        """Return the links that would remain between two nodes."""
        return self.between(one, other, loss).intersection(self._config.nodes[one].links)
