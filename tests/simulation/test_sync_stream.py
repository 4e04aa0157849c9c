"""Replication under loss, duplication, reordering, restarts and hand-overs; and its checkers."""

import msgspec
import pytest
from msgspec.structs import replace

from sync.conntrack.operations import Remove
from sync.groups.publisher import Publisher
from sync.groups.replica import ReplicaTable
from sync.groups.roles import GroupRoleTracker
from sync.peers.incoming_stream import Deliver, StreamReceiver
from sync.wire.delta import Destroy
from tests.simulation.stream_mistakes import NoDedupe, caught
from tests.simulation.sync_world import Cores, SimWorld
from tests.support.reference_registry import Registry

SEEDS = 40
SEEDS_LONG = 1500
SEEDS_TO_CATCH = 60


@pytest.mark.system
@pytest.mark.parametrize("seed", range(SEEDS))
def test_tables_converge_and_no_stale_word_counts(seed):
    SimWorld(seed).run()


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_tables_converge_for_many_seeds():
    for seed in range(SEEDS, SEEDS_LONG):
        SimWorld(seed).run()


# -- planted mistakes: every checker must catch one


class GapsIgnored(StreamReceiver):
    """A faulty receiver that treats missing datagrams as never sent."""

    def on_datagram(self, sender_id, session, seq, body, *, now):
        effects = super().on_datagram(sender_id, session, seq, body, now=now)
        known = self._accepted.get(sender_id)
        if known is not None and known.session == session and known.delivered < seq:
            known.delivered = seq - 1
            known.buffered.pop(seq, None)
            known.delivered = seq
            effects.append(Deliver(sender_id, session, seq, body))
        return effects

    def tick(self, *, now):
        for known in self._accepted.values():
            known.delivered = max(known.delivered, known.high_water)
            known.nack_at = None
        return []


class DestroyByKeyOnly(ReplicaTable):
    """A faulty table that applies a DESTROY to any incarnation of the tuple."""

    def _on_destroy(self, delta, sender_id):
        record = self._registry.get(delta.key)
        if record is not None:
            delta = Destroy(delta.key, record.incarnation, delta.version, record.contribution)
        return super()._on_destroy(delta, sender_id)


class OldEpochCounts(ReplicaTable):
    """A faulty table that accepts deltas from a former holder."""

    def _authorize(self, number, group, record, version, sender_id):
        if version.epoch < group.epoch:
            return None
        return super()._authorize(number, group, record, version, sender_id)


class NeverStale(ReplicaTable):
    """A faulty table that keeps entries with old windows after another node has held the group."""

    def mark_stale(self, number):
        return 0


class NoTombstones(ReplicaTable):
    """A faulty table that accepts a snapshot entry for a flow that the stream has since ended."""

    def _note_death(self, group, key):
        pass


class ReusedIsTheSame(ReplicaTable):
    """A faulty table that treats a reused tuple as the old flow."""

    def _on_upsert(self, delta, sender_id):
        record = self._registry.get(delta.entry.key)
        if record is not None:
            delta = replace(delta, incarnation=record.incarnation)
        return super()._on_upsert(delta, sender_id)


class AlwaysSeven:
    """A fake random source that gives every flow the same incarnation."""

    def getrandbits(self, bits, /):
        return 7


class OneLifeATuple(Publisher):
    """A faulty publisher that reports a reused tuple as the old flow."""

    def __init__(self, registry, rng):
        super().__init__(registry, AlwaysSeven())


class FormerOwnerEnds(ReplicaTable):
    """A faulty table that applies a late DESTROY from a former owner."""

    def _on_destroy(self, delta, sender_id):
        record = self._registry.get(delta.key)
        if record is not None and record.contribution == delta.contribution:
            self.forget(delta.key)
            return [Remove(delta.key)]
        return super()._on_destroy(delta, sender_id)


class AwayForgotten(GroupRoleTracker):
    """A faulty tracker that treats every lease as contiguous."""

    def on_role_change(self, message, *, now):
        return super().on_role_change(msgspec.structs.replace(message, contiguous=True), now=now)


class NotTakenOut(Registry):
    """A faulty registry that leaves a deleted flow's contribution in the digest."""

    def _delete(self, flow, record):
        super()._delete(flow, record)
        self._sums[record.group][flow >> 56] += record.contribution


def test_no_dedupe_is_caught():
    assert "seq" in caught(SimWorld, Cores(stream=NoDedupe), SEEDS_TO_CATCH)


def test_ignored_gaps_are_caught():
    assert "against holder" in caught(SimWorld, Cores(stream=GapsIgnored), SEEDS_TO_CATCH)


def test_an_old_epoch_that_counts_is_caught():
    assert "applied a delta of epoch" in caught(
        SimWorld, Cores(table=OldEpochCounts), SEEDS_TO_CATCH
    )


def test_kept_stale_entries_are_caught():
    assert " windows of " in caught(SimWorld, Cores(table=NeverStale), SEEDS_TO_CATCH)


def test_destroy_by_key_only_is_caught():
    assert "ended another life" in caught(SimWorld, Cores(table=DestroyByKeyOnly), SEEDS_TO_CATCH)


@pytest.mark.system
@pytest.mark.parametrize(
    ("cores", "checker"),
    [
        (Cores(table=NoTombstones), " revives "),
        (Cores(table=ReusedIsTheSame), " keeps another life of "),
        (Cores(publisher=OneLifeATuple), " two translations in one life"),
        (Cores(table=FormerOwnerEnds), " applied a delta of epoch "),
        (Cores(roles=AwayForgotten), " again with its windows of before"),
    ],
    ids=["stale-word-after-destroy", "tuple-reused", "nat-changed", "former-owner", "away-twice"],
)
def test_a_mistaken_identity_is_caught(cores, checker):
    caught(SimWorld, cores, SEEDS_TO_CATCH, checker)


def test_a_contribution_that_stays_after_the_destroy_is_caught():
    assert "repairs what is equal" in caught(SimWorld, Cores(registry=NotTakenOut), SEEDS_TO_CATCH)


@pytest.mark.system
def test_without_digests_holes_stay():
    assert "against holder" in caught(SimWorld, Cores(digests=False), SEEDS_TO_CATCH)
