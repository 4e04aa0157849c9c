"""hafwctl's client for another gateway's conntrack table (`sync.snapshots.table_server`)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec
import zmq

from hafw.base.crypto.keyring import Keyring
from hafw.base.errors import PeerError
from hafw.base.flow import FlowEntry, FlowKey
from hafw.config.model import ClusterConfig
from hafw.config.segments import segment_paths
from sync.conntrack.table import DumpFilter
from sync.snapshots.client import connect
from sync.snapshots.messages import (
    TableAnswer,
    TableAsk,
    TableDump,
    TableKeys,
    TableMore,
    encode_snapshot,
)

KEYS_PER_ASK = 40
"""The number of IPv6 keys that fit into one request to the snapshot server."""
NEXT_WAY_MS = 300
GREETING_MS = 2000
ANSWER_MS = 30_000
"""The kernel may have to walk its whole table before it has a chunk."""


class PeerTable:
    """Another gateway's conntrack table, with the methods of
    `sync.conntrack.table.LocalConntrackTable`.

    Errors are raised as PeerError. Create it in the network namespace of `node`.
    """

    def __init__(self, config: ClusterConfig, node: str, peer: str, ring: Keyring) -> None:
        self._peer = peer
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        # Try one path after another until one answers. During a rotation the peer may use either
        # key.
        keys = [entry.key for entry in (ring.sealing, ring.other) if entry is not None]
        self._tried = zmq.Poller()
        for own, address, key in ((*way, k) for way in _ways(config, node, peer) for k in keys):
            sock = self._context.socket(zmq.DEALER)
            sock.reconnect_ivl = GREETING_MS  # The peer's rules limit the connection rate.
            connect(sock, own, address, config.sync.snapshot_port, key)
            sock.send(encode_snapshot(TableKeys([])), zmq.NOBLOCK)
            self._tried.register(sock, zmq.POLLIN)
            if self._tried.poll(NEXT_WAY_MS):
                break
        if not (ready := self._tried.poll(GREETING_MS)):
            self.close()
            raise PeerError(f"hafw-syncd of {peer} does not answer")
        self._socket: zmq.Socket[bytes] = ready[0][0]
        self._socket.recv()
        self._socket.sndtimeo = self._socket.rcvtimeo = ANSWER_MS

    def close(self) -> None:
        """Close the connection to the peer whose conntrack table is read."""
        self._context.destroy(linger=0)

    def dump(self, only: DumpFilter | None) -> Iterator[bytes]:
        """Yield the raw chunks of a filtered dump on the peer. Only one dump can run at a time."""
        ask: TableAsk = TableDump(only)
        while chunk := self._ask(ask).chunk:
            yield chunk
            ask = TableMore()

    def network(self) -> Iterator[bytes]:
        """Yield rtnetlink dumps of the peer's devices, addresses, routes and routing rules."""
        return self.dump(None)

    def get(self, keys: Sequence[FlowKey]) -> list[FlowEntry]:
        """Return the peer's entries for these keys."""
        return [entry for answer in self._by_keys(keys, False) for entry in answer.entries]

    def delete(self, keys: Sequence[FlowKey]) -> int:
        """Delete these flows on the peer, and return how many existed."""
        return sum(answer.deleted for answer in self._by_keys(keys, True))

    def _by_keys(self, keys: Sequence[FlowKey], delete: bool) -> Iterator[TableAnswer]:
        """Look up or delete flows in batches, and yield each reply."""
        for start in range(0, len(keys), KEYS_PER_ASK):
            yield self._ask(TableKeys(list(keys[start : start + KEYS_PER_ASK]), delete))

    def _ask(self, ask: TableAsk) -> TableAnswer:
        """Send one request and wait for its reply. Raises PeerError."""
        try:
            self._socket.send(encode_snapshot(ask))
            answer = msgspec.msgpack.decode(self._socket.recv(), type=TableAnswer)
        except (zmq.Again, msgspec.DecodeError):
            answer = TableAnswer(
                error="its hafw-syncd has stopped answering: run the command again"
            )
        if answer.error:
            raise PeerError(f"{self._peer}: {answer.error}")
        return answer


def _ways(config: ClusterConfig, node: str, peer: str) -> Iterator[tuple[str, str]]:
    """Yield the local and peer address of each path to a peer: links first, then segments."""
    other = config.nodes[peer]
    for name, link in config.nodes[node].links.items():
        if name in other.links:
            yield str(link.address.ip), str(other.links[name].address.ip)
    for way in segment_paths(config, node):
        if other.id in way.peers:
            yield str(way.own), str(way.peers[other.id])
