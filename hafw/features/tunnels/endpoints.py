"""Pass the addresses of WireGuard peers from the ACTIVE node to its successor. Pure.

A roaming peer's address is known only to the node that last received from it. A node that takes
over would have to wait until the peer notices that its session is dead, which takes WireGuard 15 s
(KEEPALIVE_TIMEOUT + REKEY_TIMEOUT, whitepaper 6.4). So the ACTIVE node puts each peer's last
address into its reports, and its successor begins the handshake itself.

A peer is identified by its public key and by its device's name in cluster.yaml, because interface
names may differ between nodes. Peers that do not fit into one report follow in the next ones, and
changed peers go first.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from hafw.config.model import ClusterConfig
from hafw.status.report import PeerEndpoint

PEERS_MAX = 4096
"""The most peers that are remembered. Beyond that, the least recently updated are forgotten."""
REPORTED_MAX = 40
"""The most peers in one report, which makes 3 to 4 kB."""
REPORTED_TIMES = 3
"""How many reports repeat the same peers, as not every report is sent (`cluster.raft.reports`)."""
SESSION_S = 180
"""REJECT_AFTER_TIME: an older session is dead, and nobody waits for a handshake."""


Peers = dict[tuple[str, str], PeerEndpoint]


def taken_over(before: frozenset[int] | None, now: frozenset[int]) -> frozenset[int]:
    """Return the groups that have become ACTIVE since `before`.

    `before` is None when hafwd has just started. Then no group counts, because resetting the
    tunnels of a group that was ACTIVE all along would cut their sessions.
    """
    return frozenset() if before is None else now - before


def from_holder(
    config: ClusterConfig, holders: Mapping[int, int], sender: str, peers: Iterable[PeerEndpoint]
) -> list[PeerEndpoint]:
    """Select the peers of those tunnels whose group the sender holds.

    `holders` maps a group's index to the id of the node that has its lease. The sender's own claim
    to be ACTIVE does not count.
    """
    sender_id = config.nodes[sender].id
    held = {
        name
        for name, device in config.devices.items()
        if device.group is not None and holders.get(config.groups[device.group].index) == sender_id
    }
    return [peer for peer in peers if peer.device in held]


def read_peers(device: str, endpoints: str, handshakes: str, now_s: float) -> list[PeerEndpoint]:
    """Parse the output of ``wg show DEVICE endpoints`` and ``latest-handshakes`` into peers.

    Each line has a key and a value: an address or ``(none)``, and seconds since 1970 or 0 for
    never. Peers without an address are left out.
    """
    last = dict(line.split("\t", 1) for line in handshakes.splitlines() if "\t" in line)
    found = []
    for line in endpoints.splitlines():
        key, _, endpoint = line.partition("\t")
        if endpoint and endpoint != "(none)":
            handshake = last.get(key, "0")
            live = (
                handshake.isdigit() and int(handshake) > 0 and now_s - int(handshake) < SESSION_S
            )
            found.append(PeerEndpoint(device, key, endpoint, live))
    return found


class EndpointTable:
    """A node's table of WireGuard peer addresses, from its own tunnels and from reports."""

    def __init__(self) -> None:
        self._known: Peers = {}
        self._queue: dict[tuple[str, str], None] = {}
        """The queue of peers for the reports: changed ones first, then the others in rotation."""
        self._reporting: list[tuple[str, str]] = []
        self._reported_times = REPORTED_TIMES

    @property
    def count(self) -> int:
        """The number of peers whose address is known."""
        return len(self._known)

    def seen(self, peers: Iterable[PeerEndpoint]) -> None:
        """Store the peers of this node's own ACTIVE tunnels, and queue them for its reports."""
        news: dict[tuple[str, str], None] = {}
        for peer in peers:
            peer_id = (peer.device, peer.key)
            if self._known.get(peer_id) != peer or peer_id not in self._queue:
                news[peer_id] = None
            self._store(peer)
        self._queue = news | {peer_id: None for peer_id in self._queue if peer_id not in news}
        if news:
            self._reported_times = REPORTED_TIMES

    def told(self) -> list[PeerEndpoint]:
        """Return the peers for the next report: at most `REPORTED_MAX`, with the rest in
        rotation."""
        if self._reported_times >= REPORTED_TIMES:
            self._reported_times = 0
            self._reporting = [peer_id for peer_id in self._queue if peer_id in self._known][
                :REPORTED_MAX
            ]
            for peer_id in self._reporting:
                del self._queue[peer_id]
                self._queue[peer_id] = None
        self._reported_times += 1
        return [
            self._known[peer_id] for peer_id in sorted(self._reporting) if peer_id in self._known
        ]

    def fall_silent(self) -> None:
        """Stop putting peers into reports, because this node is not ACTIVE."""
        self._queue = {}
        self._reporting = []

    def heard(self, peers: Iterable[PeerEndpoint]) -> None:
        """Store the peers from a report of the ACTIVE node."""
        for peer in peers:
            self._store(peer)

    def known(self, device: str) -> dict[str, PeerEndpoint]:
        """Return the known peers of one device, by public key."""
        return {key: peer for (tunnel, key), peer in self._known.items() if tunnel == device}

    def _store(self, peer: PeerEndpoint) -> None:
        """Store a peer as the newest, and evict the oldest ones beyond `PEERS_MAX`."""
        peer_id = (peer.device, peer.key)
        self._known.pop(peer_id, None)
        self._known[peer_id] = peer
        while len(self._known) > PEERS_MAX:
            self._known.pop(next(iter(self._known)))


def with_endpoints(configuration: str, known: Mapping[str, PeerEndpoint]) -> tuple[str, list[str]]:
    """Insert the peers' last known endpoints into the output of ``wg showconf``.

    Also return the keys of the peers that had a session, and have no persistent keepalive that
    would begin a handshake.
    """
    sections: list[list[str]] = [[]]
    for line in configuration.splitlines():
        if line.startswith("["):
            sections.append([])
        sections[-1].append(line)
    silent = []
    for section in sections:
        values = {
            name.strip().lower(): value.strip()
            for name, sign, value in (line.partition("=") for line in section)
            if sign
        }
        peer = known.get(values.get("publickey", ""))
        if peer is None:
            continue
        section[:] = [line for line in section if not line.lower().startswith("endpoint")]
        place = 1 + next(
            n for n, line in enumerate(section) if line.lower().startswith("publickey")
        )
        section.insert(place, f"Endpoint = {peer.endpoint}")
        if peer.live and values.get("persistentkeepalive", "0") in ("0", "off"):
            silent.append(peer.key)
    return "\n".join(line for section in sections for line in section) + "\n", silent
