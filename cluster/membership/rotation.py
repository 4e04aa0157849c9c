"""The steps that replace the sync key while flows are replicated, and when each is safe. Pure.

A gateway *seals* (encrypts) with one key, and *opens* (decrypts) with one or two::

    begin     on one gateway, the *source*: a new key is made; both keys open, the old one seals
    accept    on every other gateway: the same, with the source's new key
    switch    on every gateway, once all open the new key: the new one seals, both open
    finish    on every gateway, once all seal with the new key: the old one is dropped

So at any moment every gateway can open what any other seals. The peers' keys are known from their
beacons, which are at most seconds old.

A step that is done already changes nothing, so a rotation can be repeated after an interruption.
`plan` chooses the same source on every gateway, so two rotations at once agree on one key.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Literal

import msgspec

from hafw.base.crypto.keyring import KEY_IDS, Keyring, RingKey, fingerprint
from hafw.base.errors import RefusedError
from hafw.base.ipc.messages import SyncdStatus

Step = Literal["begin", "accept", "switch", "finish"]
BEACON_MS_MAX = 3000.0
SETTLED_S = 5.0
"""How long all gateways must have sealed with the new key before the old one is dropped. By then
no older datagram is requested again, because a gap is given up in less than a second.
"""


class PeerKeyUse(msgspec.Struct, frozen=True):
    """Another gateway's use of sync keys, as its beacons tell this node's hafw-syncd.

    `heard` is True if its beacons arrive and can be decrypted.
    """

    name: str
    heard: bool
    seals: int | None = None
    seals_s: float = 0.0
    opens: Mapping[int, int] | None = None

    def has(self, key: RingKey) -> bool:
        """Return True if the peer can decrypt with exactly this key."""
        return self.opens is not None and self.opens.get(key.id) == fingerprint(key.key)

    def has_another(self, key_id: int, print_: int) -> bool:
        """Return True if the peer has a key with this number but another fingerprint."""
        return self.opens is not None and self.opens.get(key_id, print_) != print_


def peers_of(status: SyncdStatus) -> list[PeerKeyUse]:
    """Return the other gateways and their keys, from the status of this node's hafw-syncd."""
    return [
        PeerKeyUse(
            peer.name,
            peer.beacon_age_ms is not None and peer.beacon_age_ms <= BEACON_MS_MAX,
            peer.seals_key,
            peer.seals_key_s,
            peer.opens_keys,
        )
        for peer in status.peers
    ]


def phase(ring: Keyring) -> str:
    """Return a keyring's phase of rotation: ``rest``, ``accepted`` or ``switched``."""
    return step_of(ring.fingerprints, ring.seals)


def step_of(opens: Mapping[int, int], seals: int | None) -> str:
    """Return a node's phase of rotation from its keys' numbers and the number it encrypts with."""
    if len(opens) < 2:
        return "rest"
    return "switched" if seals == _newer(*opens) else "accepted"


def conflicts(
    opens: Mapping[int, int], peers: Collection[PeerKeyUse]
) -> list[tuple[str, int, int]]:
    """Return peer, key number and fingerprint wherever a reachable peer's key differs from ours.

    `opens` maps this node's key numbers to their fingerprints.
    """
    return [
        (peer.name, key_id, (peer.opens or {})[key_id])
        for peer in peers
        for key_id, print_ in sorted(opens.items())
        if peer.heard and peer.has_another(key_id, print_)
    ]


def plan(phases: Mapping[str, str]) -> tuple[str, list[tuple[str, Step]]]:
    """Return the source, and the gateways' steps that make a rotation or complete one.

    `phases` has the `phase` of each gateway that takes part.
    """
    names = sorted(phases)
    switched = [name for name in names if phases[name] == "switched"]
    source = (switched or names)[0]
    steps: list[tuple[str, Step]] = [] if switched else [(source, "begin")]
    steps += [(name, "accept") for name in names if name != source]
    steps += [(name, "switch") for name in names]
    steps += [(name, "finish") for name in names]
    return source, steps


def begin(ring: Keyring, new: bytes, made: str, peers: Collection[PeerKeyUse]) -> Keyring:
    """Return the keyring with a new key, which does not encrypt yet, unless it has one.

    Raises RefusedError if a peer has not finished the last rotation.
    """
    if phase(ring) != "rest":
        return ring
    for peer in peers:
        if peer.seals != ring.seals or step_of(peer.opens or {}, peer.seals) == "switched":
            raise RefusedError(f"{peer.name} has not finished the last rotation")
    key = RingKey((ring.seals + 1) % KEY_IDS, new, made)
    return replace(ring, keys=(*ring.keys, key))


def accept(ring: Keyring, source: Keyring, peers: Collection[PeerKeyUse]) -> Keyring:
    """Return the keyring with the new key of the source's keyring, which has two keys.

    That key replaces another new key with which no gateway encrypts. Raises RefusedError.
    """
    if source.flow_secret != ring.flow_secret:
        raise RefusedError("the gateways' keys are of different clusters")
    new = _newer_key(source)
    if ring.by_id.get(new.id) == new.key:
        return ring
    if source.by_id.get(ring.seals) != ring.sealing.key:
        raise RefusedError(f"the other gateways do not have key {ring.seals}")
    other = ring.other
    if other and any(peer.seals == other.id and peer.has(other) for peer in peers):
        raise RefusedError(f"another gateway still encrypts with key {other.id}")
    return replace(source, seals=ring.seals)


def switch(ring: Keyring, peers: Collection[PeerKeyUse]) -> Keyring:
    """Return the keyring that encrypts with the new key.

    Raises RefusedError unless all peers have that key.
    """
    if phase(ring) != "accepted":
        return ring
    new = _newer_key(ring)
    _require_key(new, peers)
    return replace(ring, seals=new.id)


def finish(ring: Keyring, peers: Collection[PeerKeyUse]) -> Keyring:
    """Return the keyring without the old key.

    Raises RefusedError unless all gateways have encrypted with the new one for `SETTLED_S`.
    """
    if phase(ring) == "rest":
        return ring
    new = _newer_key(ring)
    if ring.seals != new.id:
        raise RefusedError(f"this gateway still encrypts with key {ring.seals}")
    _require_key(new, peers)
    if behind := [peer.name for peer in peers if peer.seals != new.id]:
        raise RefusedError(f"{_names(behind)} still encrypts with the old key")
    if any(peer.seals_s < SETTLED_S for peer in peers):
        raise RefusedError("datagrams encrypted with the old key may still be retransmitted")
    return replace(ring, keys=(new,))


def taking_part(peers: Collection[PeerKeyUse], without: Collection[str]) -> list[PeerKeyUse]:
    """Return the peers that are not in `without`.

    Raises RefusedError unless the unreachable peers are exactly those in `without`.
    """
    if heard := [peer.name for peer in peers if peer.heard and peer.name in without]:
        raise RefusedError(
            f"{_names(heard)} is reachable, and would be cut off: --without is for a gateway that "
            f"has been unreachable for {BEACON_MS_MAX / 1e3:g} s"
        )
    if silent := [peer.name for peer in peers if not peer.heard and peer.name not in without]:
        raise RefusedError(f"no beacons arrive from {_names(silent)}: see hafwctl status")
    return [peer for peer in peers if peer.heard]


def _newer_key(ring: Keyring) -> RingKey:
    """Return the newer key of a keyring that has two."""
    assert len(ring.keys) == 2, ring.seals
    new = ring.get(_newer(*ring.by_id))
    assert new is not None, ring.seals
    return new


def _newer(first: int, other: int) -> int:
    """Return the one of two consecutive key numbers that comes later; the numbers wrap around."""
    return first if (other + 1) % KEY_IDS == first else other


def _require_key(key: RingKey, peers: Collection[PeerKeyUse]) -> None:
    """Raise RefusedError unless every one of the peers has this key."""
    if behind := [peer.name for peer in peers if not peer.has(key)]:
        raise RefusedError(f"{_names(behind)} lacks the new key {key.id}")


def _names(names: Collection[str]) -> str:
    """Return the names sorted and joined by "and"."""
    return " and ".join(sorted(names))
