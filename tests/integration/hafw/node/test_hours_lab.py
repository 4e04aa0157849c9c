"""Test in a lab that connections end when their hours do, whatever fails at that moment."""

import json
import signal
import time
from contextlib import ExitStack
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from hafw.policy.timetable import RENEWAL_S
from tests.integration.hafw.node.test_refused_flows_lab import (
    SLOW,
    RefusingSite,
    passes,
    policy,
    stopped,
)
from tests.support.own_lab import own_lab
from tests.support.policy_namespaces import CLIENT, SERVER
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600), pytest.mark.gate("revisions")]
ZONE = "Asia/Kathmandu"
LEAD_S = 25
"""The time for the apply, and for opening the connections."""


@pytest.fixture(scope="module")
def lab(lab_alone, tmp_path_factory):
    with own_lab(tmp_path_factory.mktemp("lab"), SLOW, policy()) as made:
        yield made


@pytest.fixture
def site(lab, tmp_path):
    with ExitStack() as stack:
        site = RefusingSite(lab, tmp_path, stack)
        site.whole()
        yield site


def clock(at_s):
    return f"{datetime.fromtimestamp(at_s, ZoneInfo(ZONE)):%T}"


def connect_before_the_end(site):
    """Return when the hours end, the connections that must end then, and those that must not."""
    end_s = int(time.time()) + LEAD_S
    text = policy(
        f"{{from: lan, tcp: 25, hours: {clock(end_s - 3600)}-{clock(end_s)}, action: accept}}",
        "{from: lan, tcp: 25, action: drop}",
        f"{{from: lan, tcp: 26, hours: {clock(end_s)}-{clock(end_s + 3600)}, action: reject}}",
    )
    site.config("apply --force", f"{text}time_zone: {ZONE}\n")
    timed = [site.open_pair(SERVER[family], port) for family in (4, 6) for port in (25, 26)]
    others = [site.open_pair(SERVER[family], 80) for family in (4, 6)]
    wait_for("nothing is pending", site.is_idle)
    return end_s, timed, others


def require_the_end(site, timed, others):
    wait_for("the end", lambda: not any(map(site.has_flow, timed)), 60)
    assert stopped(*timed)
    assert all(map(passes, others))


def test_connections_end_with_their_hours_and_stay_ended(site):
    end_s, timed, others = connect_before_the_end(site)
    wait_for("the fast path", lambda: passes(timed[0]) and site.is_fast(timed[0]))
    assert all(map(passes, timed))
    time.sleep(max(0, end_s - time.time()))
    require_the_end(site, timed, others)

    packet = f"tcp {CLIENT[4]} {SERVER[4]}:25"
    earlier = site.type(site.active(), f"trace {packet} --at {clock(end_s - 60)} --json")
    assert earlier["verdict"] == "forwarded"
    assert earlier["time"].endswith(ZONE)
    now = site.type(site.active(), f"trace {packet}", code=1)
    assert "rules.0 is skipped, because it applies only" in now

    site.move(site.backup())
    assert stopped(*timed)


@pytest.mark.parametrize("then", ["continues", "loses the group"])
def test_a_hafwd_that_misses_the_end_is_made_up_for(site, then):
    end_s, timed, others = connect_before_the_end(site)
    holder, backup = site.active(), site.backup()
    site.signal(holder, "hafwd", signal.SIGSTOP)
    try:
        time.sleep(max(0, end_s + 3 - time.time()))
        assert all(map(passes, timed))
        if then == "loses the group":
            site.signal(holder, "leased", signal.SIGKILL)
            port = timed[0][0].getsockname()[1]
            wait_for(
                "the end", lambda: not site.count(backup, lambda e: e.key.orig.sport == port), 60
            )
            assert stopped(*timed)
    finally:
        site.signal(holder, "hafwd", signal.SIGCONT)
    require_the_end(site, timed, others)


def test_outdated_dates_are_renewed_without_a_revision(site):
    text = policy("{from: lan, tcp: 25, days: Sat, action: drop}")
    site.config("apply --force", f"{text}time_zone: {ZONE}\n")
    web = site.open_pair(SERVER[4], 80)
    site.configured.write_text(policy("{from: lan, action: drop}"))  # It must stay a draft.
    [before] = site.type(site.active(), "policy show --json")
    revisions = len(site.type(site.active(), "config history --json"))
    file = site.lab.paths(site.active()).run / "changeover.json"
    record = json.loads(file.read_text())
    record["timetable"]["calendar"]["bounds_s"][0] -= RENEWAL_S
    file.write_text(json.dumps(record))

    site.restart_hafwds()
    wait_for("the load", lambda: json.loads(file.read_text()) != record, 30)
    wait_for("nothing is pending", site.is_idle, 30)
    [after] = site.type(site.active(), "policy show --json")
    assert after["hash"] == before["hash"]
    assert after["generation"] == before["generation"] + 1  # It counts this gateway's loads.
    assert len(site.type(site.active(), "config history --json")) == revisions
    assert passes(web)
