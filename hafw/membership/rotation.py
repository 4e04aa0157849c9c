"""The steps that replace the sync key while flows are replicated, and when each is safe. Pure.

A gateway *seals* (encrypts) with one key, and *opens* (decrypts) with one or two::

    begin     on one node: a new key is made; both keys open, the old one seals
    accept    on every other gateway: the same, with a copy of the new key
    switch    on every gateway, once all open the new key: the new one seals, both open
    finish    on every gateway, once all seal with the new key: the old one is dropped
    abort     one step back: from switched to accepted, then the new key is dropped

So at any moment every gateway can open what any other seals. No step has a deadline, and none
needs the others to happen at the same moment. The peers' keys are known from their beacons, which
are at most seconds old.

If two nodes begin at the same moment, each makes a key with the same number, and neither rotation
can go on. `conflicts` tells the keys apart by fingerprint, and one rotation has to be aborted.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

import msgspec

from hafw.crypto.keyring import KEY_IDS, Keyring, RingKey, fingerprint, show_fingerprint, show_keys
from hafw.errors import RefusedError
from hafw.ipc.messages import SyncdStatus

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


def begin(
    ring: Keyring, new: bytes, made: str, peers: Collection[PeerKeyUse] = (), *, node: str = "NODE"
) -> Keyring:
    """Return the keyring with a new key added, which does not encrypt yet.

    Raises RefusedError if this node or a reachable peer is in a rotation already.
    """
    if phase(ring) != "rest":
        raise RefusedError(
            f"a rotation is under way: this node decrypts with keys {_listed(ring)} and encrypts "
            f"with {ring.seals}; continue with {_next_step(ring)}, or go back with abort"
        )
    own = ring.fingerprints
    for peer in peers:
        peer_keys = {
            id_: digest for id_, digest in (peer.opens or {}).items() if own.get(id_) != digest
        }
        if not peer.heard or not peer_keys:
            continue
        if any(_is_newer(key_id, ring.seals) for key_id in peer_keys):
            raise RefusedError(
                f"a rotation is under way: {peer.name} has key {show_keys(peer_keys)}, which this "
                "node lacks; nothing was changed. Take it: hafwctl key rotate accept --node "
                f"{node} --from a copy of {peer.name}'s key directory. Or go back, on "
                f"{peer.name}: hafwctl key rotate abort --node {peer.name}"
            )
        raise RefusedError(
            f"{peer.name} has not finished the last rotation: it still accepts key "
            f"{show_keys(peer_keys)}; nothing was changed. First {_step_on([peer.name], 'finish')}"
        )
    key = RingKey((ring.seals + 1) % KEY_IDS, new, made)
    return replace(ring, keys=(*ring.keys, key))


def accept(ring: Keyring, source: Keyring, *, node: str = "NODE") -> Keyring:
    """Return the keyring with the new key from another node's keyring. Raises RefusedError.

    A node that missed a whole rotation takes the other keyring as it is. The flow secret, which
    never changes, shows that it belongs to the same cluster.
    """
    if source.flow_secret != ring.flow_secret:
        raise RefusedError(
            "that key file is of another cluster, or the keys were regenerated, not rotated "
            "(hafwctl key init --from copies such a file)"
        )
    if source.by_id.items() <= ring.by_id.items():
        raise RefusedError(
            f"nothing to accept: this node has the keys of that file already ({_listed(source)})"
        )
    if ring.seals not in source.by_id:
        if not _is_newer(_newest(source), _newest(ring)):
            # With them this node would be back at a key that was dropped, and cut off.
            raise RefusedError(
                f"that file is older ({_listed(source)}) than this node's keys ({_listed(ring)}): "
                "nothing was changed. The other gateway has missed a rotation: copy this node's "
                "key directory there, and on it: hafwctl key rotate accept --node PEER --from COPY"
            )
        return source  # No peer can decrypt this node's key any more.
    if source.by_id[ring.seals] != ring.sealing.key:
        raise RefusedError(f"that file has another key {ring.seals} than this node")
    if phase(ring) == "switched":
        raise RefusedError(
            f"this node has not finished the last rotation: it has keys {_listed(ring)}; first: "
            f"hafwctl key rotate finish --node {node}"
        )
    if phase(ring) != "rest":
        raise RefusedError(
            f"two rotations were begun: this node has keys {_listed(ring)}, that file has "
            f"{_listed(source)}; nothing was changed. To continue with the file's, first here: "
            f"hafwctl key rotate abort --node {node}; to continue with this node's, abort there"
        )
    if source.other is None:
        raise RefusedError("that file has no second key: no rotation was begun there")
    return replace(source, seals=ring.seals)


def switch(
    ring: Keyring,
    peers: Collection[PeerKeyUse],
    without: Collection[str] = (),
    *,
    node: str = "NODE",
) -> Keyring:
    """Return the keyring that encrypts with the new key.

    Raises RefusedError unless all gateways but those in `without` have that key.
    """
    if phase(ring) == "rest":
        raise RefusedError(
            f"no rotation is under way here: hafwctl key rotate begin --node {node}, or accept"
        )
    new = _newer_key(ring)
    if ring.seals == new.id:
        raise RefusedError(
            f"this node encrypts with key {new.id} already; next: {_next_step(ring)}"
        )
    _require_reachable(peers, without)
    counted = [peer for peer in peers if peer.name not in without]
    for name, key_id, print_ in conflicts(ring.fingerprints, counted):
        raise RefusedError(
            f"two rotations were begun: {name} has another key {key_id} "
            f"({show_fingerprint(print_)}) than this node ({_digest(ring, key_id)}); nothing was "
            f"changed. To continue with this node's, first {_step_on([name], 'abort')}, then "
            f"accept --node {name} --from a copy of this node's key directory; to continue with "
            f"{name}'s, abort --node {node} here, then accept"
        )
    _require_key(new, counted)
    return replace(ring, seals=new.id)


def finish(
    ring: Keyring,
    peers: Collection[PeerKeyUse],
    without: Collection[str] = (),
    *,
    node: str = "NODE",
) -> Keyring:
    """Return the keyring without the old key.

    Raises RefusedError unless all gateways but those in `without` encrypt with the new one.
    """
    if phase(ring) == "rest":
        raise RefusedError(f"nothing to finish: this node has key {ring.seals} only")
    new = _newer_key(ring)
    if ring.seals != new.id:
        raise RefusedError(
            f"this node still encrypts with key {ring.seals}; first: hafwctl key rotate switch "
            f"--node {node}"
        )
    _require_reachable(peers, without)
    counted = [peer for peer in peers if peer.name not in without]
    _require_key(new, counted)
    behind = [peer.name for peer in counted if peer.seals != new.id]
    if behind:
        raise RefusedError(
            f"{_names(behind)} still encrypts with the old key: nothing was changed. First "
            f"{_step_on(behind, 'switch')}"
        )
    _require_settled(counted, "old")
    return replace(ring, keys=(new,))


def abort(ring: Keyring, peers: Collection[PeerKeyUse], without: Collection[str] = ()) -> Keyring:
    """Return the keyring one step back in the rotation. Raises RefusedError if that is unsafe."""
    if phase(ring) == "rest":
        raise RefusedError(f"no rotation is under way here: this node has key {ring.seals} only")
    new = _newer_key(ring)
    old = next(key for key in ring.keys if key.id != new.id)
    _require_reachable(peers, without)
    counted = [peer for peer in peers if peer.name not in without]
    if ring.seals == new.id:
        gone = [peer.name for peer in counted if not peer.has(old)]
        if gone:
            raise RefusedError(
                f"{_names(gone)} dropped key {old.id} already: the rotation can only be "
                "completed. On every gateway: hafwctl key rotate switch --node NODE, then finish"
            )
        return replace(ring, seals=old.id)
    ahead = [peer.name for peer in counted if peer.seals == new.id]
    if ahead:
        raise RefusedError(
            f"{_names(ahead)} encrypts with key {new.id}: nothing was changed. First "
            f"{_step_on(ahead, 'abort')}"
        )
    _require_settled(counted, "new")
    return replace(ring, keys=(old,))


def _newest(ring: Keyring) -> int:
    """Return the number of the newest key in a keyring."""
    return ring.seals if ring.other is None else _newer_key(ring).id


def _newer_key(ring: Keyring) -> RingKey:
    """Return the newer key of a keyring that has two."""
    assert len(ring.keys) == 2, ring.seals
    new = ring.get(_newer(*ring.by_id))
    assert new is not None, ring.seals
    return new


def _newer(first: int, other: int) -> int:
    """Return the one of two consecutive key numbers that comes later; the numbers wrap around."""
    return first if (other + 1) % KEY_IDS == first else other


def _is_newer(key_id: int, than: int) -> bool:
    """Return True if a key number is later than another, in serial number arithmetic."""
    return 0 < (key_id - than) % KEY_IDS < KEY_IDS // 2


def _require_key(key: RingKey, peers: Collection[PeerKeyUse]) -> None:
    """Raise RefusedError unless every one of the peers has this key."""
    behind = [peer.name for peer in peers if not peer.has(key)]
    if behind:
        raise RefusedError(
            f"{_names(behind)} would refuse what is encrypted with key {key.id} "
            f"({show_fingerprint(fingerprint(key.key))}), which it lacks: nothing was changed. "
            f"First {_step_on(behind, 'accept')} --from a copy of this node's key directory"
        )


def _require_settled(peers: Collection[PeerKeyUse], left: str) -> None:
    """Raise RefusedError unless all peers have used their current key for `SETTLED_S`.

    `left` is "old" or "new", and names the key that is about to be dropped.
    """
    early = max((SETTLED_S - peer.seals_s for peer in peers), default=0.0)
    if early > 0:
        raise RefusedError(
            f"datagrams encrypted with the {left} key may still be retransmitted: try again in "
            f"{early:.0f} s"
        )


def _require_reachable(peers: Collection[PeerKeyUse], without: Collection[str]) -> None:
    """Raise RefusedError unless the unreachable peers are exactly those in `without`."""
    unknown = set(without) - {peer.name for peer in peers}
    if unknown:
        raise RefusedError(f"{_names(sorted(unknown))} is not another gateway of this cluster")
    heard = [peer.name for peer in peers if peer.heard and peer.name in without]
    if heard:
        raise RefusedError(
            f"{_names(heard)} is reachable, and would be cut off: nothing was changed. --without "
            f"is for a gateway that has been unreachable for {BEACON_MS_MAX / 1e3:g} s"
        )
    silent = [peer.name for peer in peers if not peer.heard and peer.name not in without]
    if silent:
        raise RefusedError(
            f"{_names(silent)} is unreachable, so its keys are not known: nothing was "
            f"changed. Start it, or leave it behind with --without {' --without '.join(silent)}: "
            "when it is back it is refused until it gets the new key by hafwctl key rotate accept "
            "on it"
        )


def _names(names: Collection[str]) -> str:
    """Return the names sorted and joined by "and"."""
    return " and ".join(sorted(names))


def _step_on(names: Collection[str], step: str) -> str:
    """Return the advice to run a step of the rotation on these nodes, with its command line."""
    (node_argument,) = names if len(names) == 1 else ("NODE",)
    return f"on {_names(names)}: hafwctl key rotate {step} --node {node_argument}"


def _listed(ring: Keyring) -> str:
    """Format the numbers and fingerprints of a keyring's keys for a message."""
    return show_keys(ring.fingerprints)


def _digest(ring: Keyring, key_id: int) -> str:
    """Format the fingerprint of one key for a message."""
    return show_fingerprint(ring.fingerprints[key_id])


def _next_step(ring: Keyring) -> str:
    """Return the name of the next step of a rotation that is under way."""
    return {"accepted": "switch", "switched": "finish"}[phase(ring)]
