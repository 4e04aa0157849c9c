"""Test which gateway suspects its port to the provider, in a model of a pair."""

import pytest

from hafw.features.providers.port_check import GAP_S_MAX, RETRY_S, SUSPECT_S, LineReport, PortCheck


class Pair:
    """Two gateways that probe once a second. The group leaves a holder that alone is suspect."""

    def __init__(self, silence_lag_s=3):
        self.checks = {"gw1": PortCheck(), "gw2": PortCheck()}
        self.active, self.backup = "gw1", "gw2"
        self.mute = set()
        self.deaf = set()
        self.provider_works = True
        self.moves = 0
        self.ever_suspect = set()
        self._silence_lag_s = silence_lag_s
        self._now = self._answered_at = self._frames = 0

    @property
    def suspects(self):
        return {name for name, check in self.checks.items() if check.is_suspect}

    def run(self, seconds):
        for _ in range(seconds):
            self._second()
            self.ever_suspect |= self.suspects
            if self.suspects == {self.active}:
                self.active, self.backup = self.backup, self.active
                self.moves += 1
                self._answered_at = self._now
                for check in self.checks.values():
                    check.on_role_changed()

    def _second(self):
        self._now = now = self._now + 1
        active, backup = self.checks[self.active], self.checks[self.backup]
        dead = self.mute | self.deaf
        if self.provider_works and self.active not in dead:
            self._answered_at = now
        if self.provider_works and self.active not in self.deaf:
            self._frames += 1
        is_silent = now - self._answered_at > self._silence_lag_s
        report = LineReport(is_silent, self._frames, active.is_suspect)
        active.on_own_line(report, now=now)
        if dead:
            active.on_peer_probe_lost(report, now=now)
            backup.on_own_probe_lost(report, now=now)
        else:
            active.on_exchange()
            backup.on_exchange()


@pytest.mark.parametrize("lag_s", [3, 30])
@pytest.mark.parametrize("fault", ["mute", "deaf"])
def test_a_dead_port_of_the_holder_moves_the_group_once(fault, lag_s):
    pair = Pair(lag_s)
    getattr(pair, fault).add("gw1")
    pair.run(1000)
    assert (pair.active, pair.moves, pair.suspects) == ("gw2", 1, {"gw1"})
    getattr(pair, fault).clear()
    pair.run(1)
    assert not pair.suspects


def test_the_lost_probes_and_the_silence_count_at_the_same_time():
    pair = Pair(silence_lag_s=int(SUSPECT_S))
    pair.mute.add("gw1")
    pair.run(int(SUSPECT_S) + 1)
    assert pair.active == "gw2"


def test_a_holder_that_receives_nothing_never_gets_the_backup_accused():
    pair = Pair(silence_lag_s=30)
    pair.deaf.add("gw1")
    pair.run(100)
    assert pair.ever_suspect == {"gw1"}


def test_a_backup_with_a_dead_port_gets_no_group_in_a_later_outage():
    pair = Pair()
    pair.deaf.add("gw2")
    pair.run(100)
    assert pair.suspects == {"gw2"}
    pair.provider_works = False
    pair.run(100)
    pair.provider_works = True
    pair.run(10)
    assert (pair.moves, pair.suspects) == (0, {"gw2"})


def test_an_outage_of_the_provider_accuses_nobody():
    pair = Pair()
    pair.provider_works = False
    pair.run(1000)
    assert not pair.ever_suspect


def test_a_dead_switch_moves_the_group_once_until_the_retry():
    pair = Pair()
    pair.deaf = {"gw1", "gw2"}
    pair.run(int(RETRY_S))
    assert (pair.moves, pair.suspects) == (1, {"gw1", "gw2"})


def test_the_group_returns_to_the_working_port_after_a_wrong_guess():
    pair = Pair()
    pair.provider_works = False
    pair.deaf.add("gw2")
    pair.run(60)
    assert pair.active == "gw2"
    pair.provider_works = True
    pair.run(int(RETRY_S) + 1000)
    assert (pair.active, pair.moves, pair.suspects) == ("gw1", 2, {"gw2"})


def test_short_or_scattered_losses_accuse_nobody():
    pair = Pair(silence_lag_s=0)
    for _ in range(10):
        pair.deaf.add("gw1")
        pair.run(int(SUSPECT_S))
        pair.deaf.clear()
        pair.run(1)
    assert not pair.ever_suspect
    check = PortCheck()
    for number in range(10):
        check.on_peer_probe_lost(LineReport(True, 0), now=number * (GAP_S_MAX + 1))
    assert not check.is_suspect
