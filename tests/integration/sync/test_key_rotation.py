"""Test the rotation of the sync key with real hafw-syncd daemons while flows come and go."""

import json
import subprocess
import sys
import threading
import time
from contextlib import contextmanager
from functools import partial, partialmethod
from pathlib import Path

import pytest

from cluster.membership import rotation
from hafw.base.crypto.keyring import encode_keyring, read_keyring
from hafw.base.errors import RefusedError, StateError
from hafw.features.membership.keys import write_key
from hafw.features.membership.rotate import take_step
from hafw.runtime.clients.client import LocalClient
from tests.support.syncd_fixture import syncd_world
from tests.support.syncd_flows import mixed
from tests.support.syncd_gateway import ROOT, Gateway
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def _impatient(monkeypatch):
    """Shorten the rotation's settling time, since gaps are abandoned in less than a second
    here.
    """
    monkeypatch.setattr(rotation, "SETTLED_S", 1.5)


@pytest.fixture(autouse=True)
def _patient_status(monkeypatch):
    """Keep a step from taking a delayed hafw-syncd for one that is down."""
    monkeypatch.setattr(LocalClient, "ask_syncd", partialmethod(LocalClient.ask_syncd, 10.0))


@pytest.fixture
def trio(tmp_path):
    """Yield three synced gateways, of which gw1 holds the group."""
    with syncd_world(tmp_path, 3) as world:
        world.start()
        world.lead(1, 1)
        for number in (2, 3, 1):
            world[number].wait_synced()
        # A follower is synced without the session of the other follower.
        wait_for(
            "all sessions are accepted",
            lambda: all(gateway.counter("sessions_accepted") >= 2 for gateway in world.gateways),
        )
        yield world


@contextmanager
def churn(gateway):
    """Keep creating and deleting flows on the gateway, and yield a list with the count of
    rounds.
    """
    rounds = [0]
    ending = threading.Event()

    def run():
        while not ending.is_set():
            first = 1000 + rounds[0] % 40 * 8
            gateway.put(mixed(8, first=first))
            if rounds[0] >= 20:
                gateway.delete(mixed(8, first=1000 + (rounds[0] - 20) % 40 * 8))
            rounds[0] += 1
            time.sleep(0.005)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield rounds
    finally:
        ending.set()
        thread.join(10)


def do(gateway, step, source=None, without=()):
    take_step(gateway.paths, step, source and read_keyring(source.paths.sync_key), without)


def wait_keys_known(world):
    """Wait until each running gateway knows the keys of the others, on which a step depends."""

    def known():
        statuses = {one.name: one.status() for one in world.gateways if one.process is not None}
        return all(statuses.values()) and all(
            (peer.opens_keys, peer.seals_key) == (own.opens_keys, own.seals_key)
            for status in statuses.values()
            for peer in status.peers
            if (own := statuses.get(peer.name))
        )

    wait_for("the gateways know each other's keys", known)


def do_in_time(gateway, step, without=()):
    """Perform a rotation step, retrying while it is refused because the old key may still be
    needed.
    """
    until = time.monotonic() + rotation.SETTLED_S + 5
    while True:
        try:
            return do(gateway, step, without=without)
        except RefusedError as error:
            if time.monotonic() > until or "retransmitted" not in str(error):
                raise
            time.sleep(0.1)


def alarms(gateway):
    status = gateway.status()
    return "no answer" if status is None else "; ".join(status.alarms)


def silent_ms(gateway, peer):
    status = gateway.status()
    ages = {p.name: p.beacon_age_ms for p in status.peers} if status is not None else {}
    return ages.get(peer) or 0.0


def alarm_names(gateway, problem):
    return problem in alarms(gateway)


def churned(rounds):
    passed = rounds[0]
    wait_for("churn goes on", lambda: rounds[0] > passed + 10)


def unhappy(world):
    """Return the counters that a rotation must not change, and require that there is no alarm."""
    found: dict[str, int] = {}
    for gateway in world.gateways:
        status = gateway.status()
        assert status is not None
        assert not status.alarms, status.alarms
        for name, value in status.counters.items():
            if name.startswith(("refused_", "quarantined_", "streams_broken", "stream_broken")):
                found[f"{gateway.name} {name}"] = value
            if name in ("sessions_accepted", "sessions_begun", "snapshots_asked"):
                found[f"{gateway.name} {name}"] = value
    return found


def tables_equal(world):
    for number in (2, 3):
        world.wait_equal(1, number)


def test_a_rotation_under_churn_loses_nothing(trio):
    gw1, gw2, gw3 = trio.gateways
    sessions = [status.session for gateway in trio.gateways if (status := gateway.status())]
    before = unhappy(trio)
    flow_secret = read_keyring(gw1.paths.sync_key).flow_secret
    with churn(gw1) as rounds:
        steps: list[tuple[Gateway, rotation.Step, Gateway | None]] = [
            (gw1, "begin", None),
            (gw2, "accept", gw1),
            (gw3, "accept", gw1),
            (gw2, "switch", None),
            (gw1, "switch", None),
            (gw3, "switch", None),
        ]
        for gateway, step, source in steps:
            do(gateway, step, source)
            wait_keys_known(trio)
            churned(rounds)
        for gateway in trio.gateways:
            do_in_time(gateway, "finish")
            churned(rounds)
    tables_equal(trio)
    assert unhappy(trio) == before
    assert [s.session for g in trio.gateways if (s := g.status())] == sessions
    for gateway in trio.gateways:
        ring = read_keyring(gateway.paths.sync_key)
        assert (ring.seals, [key.id for key in ring.keys]) == (1, [1])
        assert ring.flow_secret == flow_secret
        assert gateway.paths.sync_key.stat().st_mode & 0o777 == 0o600
    # A restarted daemon reads the keyring, and its snapshots use the new key.
    gw2.stop()
    gw2.start()
    gw2.wait_synced()
    gw1.put(mixed(8, first=5000))
    tables_equal(trio)


def test_a_node_that_was_away_is_refused_and_gets_back_in(trio):
    gw1, gw2, gw3 = trio.gateways
    gw3.stop()
    wait_for("gw3 is silent", lambda: all(silent_ms(one, "gw3") > 3100 for one in (gw1, gw2)))
    with pytest.raises(RefusedError, match="no beacons arrive from gw3"):
        do(gw1, "begin")
    do(gw1, "begin", without=["gw3"])
    do(gw2, "accept", gw1, without=["gw3"])
    wait_keys_known(trio)
    for gateway in (gw1, gw2):
        do(gateway, "switch", without=["gw3"])
    wait_keys_known(trio)
    for gateway in (gw1, gw2):
        do_in_time(gateway, "finish", without=["gw3"])
    gw3.beacons = []  # The last one of the stopped daemon says that it is synced.
    gw3.start()
    wait_for("gw1 says so", lambda: "what gw3 sends is refused" in alarms(gw1))
    wait_for("gw3 says so", lambda: "what gw1 sends is refused" in alarms(gw3))
    assert "hafwctl key init --force --from" in alarms(gw3)
    assert gw1.counter("refused_unknown_key") > 0
    wait_for("a beacon of gw3", lambda: gw3.beacons)
    assert not gw3.beacons[-1].synced[1], "it does not count as a candidate"
    # Follow the alarm's advice.
    gw3.stop()
    write_key(gw3.paths.sync_key, gw1.paths.sync_key.read_bytes(), force=True)
    gw3.start()
    gw3.wait_synced()
    gw1.put(mixed(16))
    tables_equal(trio)
    wait_for("the alarm ends", lambda: not alarms(gw1), 15)


def test_a_bad_file_changes_nothing_and_is_an_alarm(trio):
    gw1, gw2, _ = trio.gateways
    good = gw2.paths.sync_key.read_bytes()
    for bad, problem in ((b"short", "has 5 bytes"), (bytes(32), "belongs to another cluster")):
        gw2.paths.sync_key.write_bytes(bad)
        gw2.signal(1)
        wait_for(problem, partial(alarm_names, gw2, problem))
        with pytest.raises((RefusedError, StateError)):
            do(gw2, "begin")
        gw1.put(mixed(4, first=len(bad) * 10))
        trio.wait_equal(1, 2)
    gw2.paths.sync_key.write_bytes(good)
    gw2.signal(1)
    wait_for("the alarm ends", lambda: not alarms(gw2))


def test_the_command_shows_where_all_are(trio):
    gw1, gw2, gw3 = trio.gateways
    first = read_keyring(gw2.paths.sync_key)
    do(gw1, "begin")
    do(gw2, "accept", gw1)
    wait_keys_known(trio)
    rows = json.loads(hafwctl(gw1, "show", "--json"))
    assert [list(row) for row in rows] == [["node", "opens", "seals", "seals_s", "state"]] * 3
    assert [row["state"] for row in rows] == ["accepted", "accepted", "rest"]
    assert rows[0]["opens"] == rows[1]["opens"] != rows[2]["opens"] == rows[0]["opens"][:1]
    # Simulate two rotations that were started independently.
    ring = rotation.begin(first, bytes(32), "", [])
    gw2.paths.sync_key.write_bytes(encode_keyring(ring))
    gw2.signal(1)

    def states():
        return [row["state"] for row in json.loads(hafwctl(gw1, "show", "--json"))]

    wait_for("gw1 hears it", lambda: states() == ["accepted", "accepted, another key 1", "rest"])
    do(gw2, "accept", gw1)
    wait_for("gw2 has gw1's key", lambda: states() == ["accepted", "accepted", "rest"])
    gw3.stop()
    assert json.loads(hafwctl(gw3, "show", "--json"))[0]["state"] == "rest, syncd is down"


def key_command(gateway, *words):
    return subprocess.run(
        [Path(sys.executable).with_name("hafwctl"), "key", *words, "--node", gateway.name],
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
        env=gateway.environment,
        cwd=ROOT,
    )


def hafwctl(gateway, *words):
    result = key_command(gateway, *words)
    assert result.returncode == 0, result
    return result.stdout
