"""Planted mistakes in the two-node rules, and the faults that expose them."""

from cluster.lease import two_node as pair
from cluster.lease.fitness import FitnessTracker
from cluster.lease.session import SessionVerdict
from cluster.lease.two_node import PeerSilenceTimer
from cluster.lease.view import NodeView
from tests.simulation.guarantees import HEARTBEAT_NS

FOCUS = {
    "lateness_ignored": ("late_effects", "pause", "cut_one_way"),
    "slow_work_ignored": ("slow_and_deaf",),
    "held_after_a_beat": ("cut_one_way",),
    "carrier_ignored": ("unplug",),
    "nobody_yields": ("isolate_holder",),
    "one_way_is_death": ("cut_one_way",),
    "hello_ignored": ("cut_one_way", "quick_restart", "kill"),
    "voting_not_awaited": ("kill", "quick_restart", "cut_one_way"),
    "partner_votes_at_once": ("kill", "quick_restart", "cut_one_way", "flicker"),
    "bystander_waited_for": ("power_cut", "kill"),
}
"""For each mistake, the faults that expose it sooner than the full mix."""


def _never_late(self, now_ns, *, votes):
    since_ns = self._silent_since_ns
    heard_by_ns = self._heard_by_ns
    _TURN(self, now_ns, votes=votes)
    self._silent_since_ns = since_ns
    self._heard_by_ns = heard_by_ns
    return False


_TURN = PeerSilenceTimer.turn
_INIT = PeerSilenceTimer.__init__


def _if_it_hears_us(self, verdict, envelope, now_ns):
    """Planted mistake: treat a peer as dead if it has not echoed the last three heartbeats."""
    if self.pair is None or verdict is not SessionVerdict.ACT:
        return
    for message in envelope.messages:
        for node, _, held_ns in getattr(message, "echoes", ()):
            if node == self.params.node_id and held_ns < 3 * HEARTBEAT_NS:
                self.pair.on_envelope(envelope, now_ns)


def _proven_only(self, verdict, envelope, now_ns):
    if self.pair is not None and verdict is SessionVerdict.ACT:
        self.pair.on_envelope(envelope, now_ns)


def _holds_after_a_beat(self, params, now_ns):
    _INIT(self, params, now_ns)
    self._hold_ns = HEARTBEAT_NS


def _votes_and_claims(self, params, now_ns):
    _INIT(self, params, now_ns)
    self._voting_ns = 0


MISTAKES = {
    "lateness_ignored": "a loop that was late counts the silence of that time",
    "slow_work_ignored": "a loop that takes long over its effects does not notice",
    "held_after_a_beat": "a holder takes a heartbeat's gap for silence",
    "carrier_ignored": "a node without carriers takes the silence for the peer's",
    "nobody_yields": "on hearing a better ACTIVE node, a node stays until its lease ends",
    "one_way_is_death": "a peer that does not hear this node counts as gone",
    "hello_ignored": "a peer whose session is not proven counts as gone",
    "voting_not_awaited": "a node claims alone as soon as it may vote",
    "partner_votes_at_once": "one of two nodes votes at once after a restart",
    "bystander_waited_for": "a holder waits for the vote of a peer that has only just started",
}


PATCHES = {
    "lateness_ignored": (PeerSilenceTimer, "turn", _never_late),
    "slow_work_ignored": (
        PeerSilenceTimer,
        "_iteration_overran",
        lambda _self, _now_ns: False,
    ),
    "held_after_a_beat": (PeerSilenceTimer, "__init__", _holds_after_a_beat),
    "carrier_ignored": (FitnessTracker, "carrier", lambda _self, _group: ""),
    "nobody_yields": (NodeView, "outranked", lambda *_: False),
    "one_way_is_death": (NodeView, "on_peer_envelope", _if_it_hears_us),
    "hello_ignored": (NodeView, "on_peer_envelope", _proven_only),
    "voting_not_awaited": (PeerSilenceTimer, "__init__", _votes_and_claims),
    "bystander_waited_for": (pair, "_is_bystander", lambda _envelope: False),
}
