"""Test that a rolling restart counts the moves that were made before hafw-leased has restarted."""

import time

import pytest

from cluster.lease.move_budget import WINDOW_VARIABLE
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.usefixtures("lab_alone"),
    pytest.mark.gate("generations"),
]
WINDOW_S = 90


def test_a_restart_waits_until_the_first_of_three_moves_has_left_the_window(tmp_path, monkeypatch):
    monkeypatch.setenv(WINDOW_VARIABLE, str(WINDOW_S))
    with own_lab(tmp_path, "lease: {heartbeat_ms: 100, lease_ms: 1000}") as lab:
        site = Site(lab)
        first_at = time.monotonic()
        for _ in range(2):
            site.move(site.backup())
        restarted = site.backup()
        site.type(restarted, f"cluster restart {restarted} --yes")
        site.move(restarted)

        def counted():
            return site.group(restarted).moves_counted_s

        wait_for("the restarted gateway knows all moves", lambda: len(counted()) == 3, 10)
        assert min(counted()) > 10, "the machine is too slow to show a wait"
        assert "moves_paused" in [note["code"] for note in site.status(restarted)["notes"]]
        command = site.begin(restarted, f"cluster restart {restarted} --yes")
        wait_for("the group moves", lambda: restarted not in site.holders(), 2 * WINDOW_S)
        assert time.monotonic() - first_at > WINDOW_S
        said = command.communicate(timeout=60)
        assert command.returncode == 0, said
