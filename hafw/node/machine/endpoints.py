"""Where the peers of WireGuard tunnels are: what the ACTIVE node leaves to the next one. Pure.

A roaming peer's address is known to the node that has heard it last, and to no file. A node that
takes over would have to wait until the peer notices that its session is dead, which takes
WireGuard 15 s (KEEPALIVE_TIMEOUT + REKEY_TIMEOUT, whitepaper 6.4). So the ACTIVE node tells the
others each peer's last address in its reports, and the next one begins the handshake itself::

    ACTIVE: `wg show` ─→ seen ─→ told ─→ report ─→ heard :BACKUP
                                                     │ takes over
                                `wg setconf` ←─ with_endpoints ←─ known

A peer is named by its device's name in cluster.yaml and its public key: device names may differ on
the nodes. What a report has no room for comes with the next ones; changes go first.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from hafw.config.model import ClusterConfig

PEERS_MAX = 4096
"""Peers remembered; of more, those heard first are forgotten."""
TOLD_MAX = 40
"""Peers in one report: some 3 kB."""
TOLD_TIMES = 3
"""A report is not sent each time that it is made (`cluster.raft.reports`)."""
SESSION_S = 180
"""REJECT_AFTER_TIME: an older session is dead, and nobody waits for a handshake."""


class PeerEndpoint(msgspec.Struct, frozen=True, array_like=True):
    """`device` as in cluster.yaml, `key` as `wg` writes it, `endpoint` as ``address:port``;
    `live`: it has a session."""

    device: str
    key: str
    endpoint: str
    live: bool = False


Peers = dict[tuple[str, str], PeerEndpoint]


def taken_over(before: frozenset[int] | None, now: frozenset[int]) -> frozenset[int]:
    """Groups whose tunnels have no sessions here yet. `before` is None when hafwd has just begun:
    what is ACTIVE then was so all the time, and its sessions would be cut."""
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
    """From ``wg show DEVICE endpoints`` and ``latest-handshakes``: a line a peer, key and value
    (``(none)``, or seconds since 1970 and 0 for never)."""
    last = dict(line.split("\t", 1) for line in handshakes.splitlines() if "\t" in line)
    found = []
    for line in endpoints.splitlines():
        key, _, endpoint = line.partition("\t")
        if endpoint and endpoint != "(none)":
            at = last.get(key, "0")
            live = at.isdigit() and int(at) > 0 and now_s - int(at) < SESSION_S
            found.append(PeerEndpoint(device, key, endpoint, live))
    return found


class EndpointMemory:
    """Of one node, whatever its roles."""

    def __init__(self) -> None:
        self._known: Peers = {}
        self._to_tell: dict[tuple[str, str], None] = {}
        """An order: changes first, then the others by turns."""
        self._telling: list[tuple[str, str]] = []
        self._told_times = TOLD_TIMES

    @property
    def count(self) -> int:
        """Of peers whose address is known."""
        return len(self._known)

    def seen(self, peers: Iterable[PeerEndpoint]) -> None:
        """What this node's own devices say, while it is ACTIVE."""
        news: dict[tuple[str, str], None] = {}
        for peer in peers:
            at = (peer.device, peer.key)
            if self._known.get(at) != peer:
                news[at] = None
            self._keep(peer)
        self._to_tell = news | {at: None for at in self._to_tell if at not in news}
        if news:
            self._told_times = TOLD_TIMES

    def told(self) -> list[PeerEndpoint]:
        """For the next report: at most `TOLD_MAX`, the others by turns."""
        if self._told_times >= TOLD_TIMES:
            self._told_times = 0
            self._telling = [at for at in self._to_tell if at in self._known][:TOLD_MAX]
            for at in self._telling:
                del self._to_tell[at]
                self._to_tell[at] = None
        self._told_times += 1
        return [self._known[at] for at in sorted(self._telling) if at in self._known]

    def fall_silent(self) -> None:
        """Not ACTIVE: what is known here is another node's to tell."""
        self._to_tell, self._telling = {}, []

    def heard(self, peers: Iterable[PeerEndpoint]) -> None:
        """From a report of the node that is ACTIVE."""
        for peer in peers:
            self._keep(peer)

    def known(self, device: str) -> dict[str, PeerEndpoint]:
        """By public key."""
        return {key: peer for (of, key), peer in self._known.items() if of == device}

    def _keep(self, peer: PeerEndpoint) -> None:
        at = (peer.device, peer.key)
        self._known.pop(at, None)
        self._known[at] = peer
        while len(self._known) > PEERS_MAX:
            self._known.pop(next(iter(self._known)))


def with_endpoints(configuration: str, known: Mapping[str, PeerEndpoint]) -> tuple[str, list[str]]:
    """``wg showconf`` with the peers' last endpoints, and the keys of peers that had a session and
    have no keepalive of their own to begin a handshake with."""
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
