"""Test key rotation: in any order of steps, every node can decrypt what the others send."""

from dataclasses import replace
from random import Random

import msgspec
import pytest

from cluster.membership.rotation import (
    SETTLED_S,
    PeerKeyUse,
    accept,
    begin,
    conflicts,
    finish,
    phase,
    plan,
    step_of,
    switch,
    taking_part,
)
from hafw.base.crypto.keyring import (
    RingKey,
    decode_keyring,
    encode_keyring,
    fingerprint,
    flow_secret_of,
)
from hafw.base.errors import RefusedError

FIRST = decode_keyring(bytes(range(32)))
NAMES = ("gw1", "gw2", "gw3", "gw4")


class World:
    """Simulated gateways that see each other's keyrings without delay."""

    def __init__(self, count, seed=0):
        self.rng = Random(seed)
        self.rings = dict.fromkeys(NAMES[:count], FIRST)

    def peers(self, name, seals_s=60.0):
        return [
            PeerKeyUse(other, True, ring.seals, seals_s, ring.fingerprints)
            for other, ring in self.rings.items()
            if other != name
        ]

    def plan(self):
        source, steps = plan({name: phase(ring) for name, ring in self.rings.items()})
        return [(name, step, source) for name, step in steps]

    def do(self, name, step, source):
        """Take a step, and return False if it is refused."""
        ring = self.rings[name]
        peers = self.peers(name)
        try:
            if step == "begin":
                ring = begin(ring, self.rng.randbytes(32), "2026-01-01T00:00:00Z", peers)
            elif step == "accept" and self.rings[source].other:
                ring = accept(ring, self.rings[source], peers)
            elif step == "switch":
                ring = switch(ring, peers)
            elif step == "finish":
                ring = finish(ring, peers)
        except RefusedError:
            return False
        self.rings[name] = ring
        self.check(f"{step} on {name}")
        return True

    def check(self, what):
        for name, ring in self.rings.items():
            assert ring.flow_secret == FIRST.flow_secret
            for other, theirs in self.rings.items():
                assert theirs.by_id.get(ring.seals) == ring.sealing.key, (
                    f"after {what}: {other} refuses what {name} seals"
                )

    def rotate(self):
        """Run a whole rotation, and return the only key that is left."""
        assert all(self.do(*step) for step in self.plan())
        (key,) = {key for ring in self.rings.values() for key in ring.keys}
        return key


@pytest.mark.parametrize("count", [2, 3, 4])
def test_a_rotation_replaces_the_key_everywhere(count):
    world = World(count)
    for round_ in range(1, 260):  # The key id is one byte and wraps around.
        assert world.rotate().id == round_ % 256


@pytest.mark.parametrize("count", [2, 3, 4])
def test_a_rotation_that_is_interrupted_at_any_step_is_completed_by_the_next(count):
    for taken in range(len(World(count).plan())):
        world = World(count)
        assert all(world.do(*step) for step in world.plan()[:taken])
        assert world.rotate().id == 1


@pytest.mark.parametrize("seed", range(60))
def test_rotations_that_overlap_never_make_one_gateway_refuse_another(seed):
    rng = Random(seed)
    world = World(rng.choice((2, 3, 4)), seed)
    runs: list[list[tuple[str, str, str]]] = [[], [], []]
    for _ in range(300):
        run = rng.choice(runs)
        if not run or rng.random() < 0.02:
            run[:] = world.plan()
        if world.do(*run[0]):
            del run[0]
    assert world.rotate().id > 1


@pytest.mark.parametrize("begun", [("gw2",), ("gw1", "gw2"), ("gw2", "gw3")])
def test_new_keys_that_the_previous_release_has_left_give_way_to_one(begun):
    world = World(3)
    for name in begun:
        world.rings[name] = begin(FIRST, world.rng.randbytes(32), "", [])
    assert world.rotate().id == 1


def test_exactly_the_unreachable_peers_are_left_behind():
    here = peer(FIRST)
    away = peer(FIRST, heard=False)
    assert taking_part([here], []) == [here]
    assert taking_part([away], ["gw2"]) == []
    assert "gw2 is reachable, and would be cut off" in refusal(
        lambda: taking_part([here], ["gw2"])
    )
    assert "no beacons arrive from gw2" in refusal(lambda: taking_part([away], []))


@pytest.mark.parametrize(
    ("opens", "seals", "step"),
    [
        ({}, None, "rest"),
        ({4: 1}, 4, "rest"),
        ({4: 1, 5: 2}, 4, "accepted"),
        ({4: 1, 5: 2}, 5, "switched"),
        ({255: 1, 0: 2}, 255, "accepted"),
        ({255: 1, 0: 2}, 0, "switched"),
    ],
)
def test_the_step_of_a_peer_is_read_from_its_beacon(opens, seals, step):
    assert step_of(opens, seals) == step


def two():
    """Return a keyring before a rotation, and the same keyring with a second key."""
    return FIRST, begin(FIRST, b"n" * 32, "", [])


def peer(ring, **changes):
    heard = PeerKeyUse("gw2", True, ring.seals, 60.0, ring.fingerprints)
    return msgspec.structs.replace(heard, **changes)  # type: ignore[arg-type]


def refusal(step):
    with pytest.raises(RefusedError) as error:
        step()
    return str(error.value)


def test_a_step_that_would_cut_a_gateway_off_is_refused():
    old, both = two()
    sealing = replace(both, seals=1)
    alone = replace(both, keys=(both.keys[1],), seals=1)
    rival = begin(old, b"r" * 32, "", [])
    forged = replace(both, keys=(RingKey(0, b"f" * 32), both.keys[1]))
    stranger = begin(decode_keyring(b"o" * 32), b"n" * 32, "", [])
    assert "gw2 has not finished" in refusal(lambda: begin(alone, b"x" * 32, "", [peer(sealing)]))
    assert "of different clusters" in refusal(lambda: accept(old, stranger, []))
    assert "do not have key 0" in refusal(lambda: accept(old, forged, []))
    assert "still encrypts with key 1" in refusal(lambda: accept(both, rival, [peer(sealing)]))
    assert "gw2 lacks the new key" in refusal(lambda: switch(both, [peer(old)]))
    assert "gw2 lacks the new key" in refusal(lambda: switch(both, [peer(rival)]))
    assert conflicts(both.fingerprints, [peer(rival)]) == [("gw2", 1, fingerprint(b"r" * 32))]
    assert "still encrypts with key 0" in refusal(lambda: finish(both, []))
    assert "gw2 still encrypts with the old key" in refusal(lambda: finish(sealing, [peer(both)]))
    early = peer(sealing, seals_s=SETTLED_S - 2)
    assert "may still be retransmitted" in refusal(lambda: finish(sealing, [early]))


def test_the_file_is_read_as_it_was_written():
    _, both = two()
    for ring in (both, replace(both, seals=1), replace(both, keys=both.keys[1:], seals=1)):
        assert decode_keyring(encode_keyring(ring)) == ring
    assert FIRST.flow_secret == flow_secret_of(bytes(range(32)))


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (b"short", "neither 32 random bytes nor a keyring"),
        (b"[1]", "neither"),
        (b"{" * 3000, "neither"),
        (encode_keyring(FIRST).replace(b'"hafw_keyring":1', b'"hafw_keyring":2'), "version 2"),
        (
            encode_keyring(FIRST).replace(b'"hafw_keyring":1', b'"c":"x","hafw_keyring":2'),
            "version 2",
        ),
        (encode_keyring(FIRST).replace(b'"seals":0', b'"seals":1'), "one or two keys"),
        (encode_keyring(FIRST).replace(b'"id":0', b'"id":999'), "one or two keys"),
        (
            encode_keyring(FIRST)
            .replace(b'"id":0', b'"id":999')
            .replace(b'"seals":0', b'"seals":999'),
            "from 0 to 255",
        ),
        (encode_keyring(FIRST).replace(b"0001", b""), "must have 32 bytes"),
        (encode_keyring(FIRST).replace(b"0001", b"zz01"), "neither"),
    ],
)
def test_a_damaged_file_is_refused_without_showing_it(content, problem):
    with pytest.raises(ValueError, match=problem) as error:
        decode_keyring(content)
    assert bytes(range(8)).hex() not in str(error.value)
