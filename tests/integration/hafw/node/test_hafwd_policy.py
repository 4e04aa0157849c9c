"""Test that hafwd keeps a policy loaded, its interfaces set up and the gate effective."""

import signal
import time

import pytest

from tests.support.hafwd_fixture import hafwd_world
from tests.support.waiting import wait_15s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("features"), pytest.mark.early]


@pytest.fixture
def world(monkeypatch):
    with hafwd_world(monkeypatch) as one:
        yield one


def test_without_a_policy_leased_is_not_started_until_one_loads(world):
    (world.stubs / "policy.error").write_text("line 3: no such zone")
    world.start()
    wait_for("syncd is up", lambda: world.daemons()["syncd"]["state"] == "up")
    wait_for("a policy failed", lambda: world.status()["policy"][0]["state"] == "failed")
    assert world.status()["policy"][0]["error"] == "line 3: no such zone"
    wait_for("it is decided", lambda: "no policy" in world.daemons()["leased"]["reason"])
    assert (world.stubs / "forwarding").read_text() == "0"
    leased = world.daemons()["leased"]
    assert leased["state"] == "down"
    assert "no policy is in force" in leased["reason"]
    # Fixing the file is enough; no command is needed.
    (world.stubs / "policy.error").unlink()
    world.policy_file.write_text("two\n")
    world.pids()
    assert (world.stubs / "forwarding").read_text() == "1"


@pytest.mark.ci
def test_a_policy_that_fails_leaves_the_old_one_in_force(world):
    process = world.start()
    pids = world.pids()
    (world.stubs / "policy.error").write_text("line 3: no such zone")
    process.send_signal(signal.SIGHUP)
    wait_for("the old one is kept", lambda: world.status()["policy"][0]["state"] == "kept")
    assert world.status()["policy"][0]["generation"] == 1
    assert world.pids() == pids
    (world.stubs / "policy.error").unlink()
    process.send_signal(signal.SIGHUP)
    wait_for("the new one is in force", lambda: world.status()["policy"][0]["generation"] == 2)
    assert world.status()["policy"][0]["state"] == "in force"


def test_tables_that_somebody_removed_are_loaded_again(world):
    world.start()
    pids = world.pids()
    (world.stubs / "tables").unlink()
    wait_for("the tables are back", (world.stubs / "tables").exists)
    wait_for("a second load", lambda: world.status()["policy"][0]["generation"] == 2)
    assert world.pids() == pids
    assert any("another program removed" in alarm for alarm in world.alarms())


@pytest.mark.ci
def test_nothing_is_forwarded_while_the_tables_are_gone(world):
    """The node keeps its lease, because hafw-leased is not restarted."""
    world.start()
    pids = world.pids()
    forwarding = world.stubs / "forwarding"
    assert forwarding.read_text() == "1"
    (world.stubs / "policy.hold").touch()
    (world.stubs / "tables").unlink()
    wait_for("a second load began", lambda: world.runs().count("policy") == 2)
    assert forwarding.read_text() == "0"
    assert world.status()["policy"][0]["state"] == "loading"
    assert world.pids() == pids
    (world.stubs / "policy.hold").unlink()
    wait_for("it forwards again", lambda: forwarding.read_text() == "1")
    assert (world.stubs / "tables").exists()
    assert world.pids() == pids


def test_forwarding_that_somebody_switched_off_is_on_again(world):
    """sysctl.d, networkd or an operator can disable it, leaving a dead gateway that looks
    healthy.
    """
    world.start()
    world.pids()
    forwarding = world.stubs / "forwarding"
    forwarding.write_text("0")
    wait_for("it forwards again", lambda: forwarding.read_text() == "1")
    (alarm,) = [text for text in world.alarms() if "switched forwarding off" in text]
    assert "net.ipv4.ip_forward" in alarm
    assert "to find the cause: grep -rs forward /etc/sysctl.conf" in alarm


def test_forwarding_that_somebody_switched_on_without_a_policy_is_off_again(world):
    (world.stubs / "policy.error").write_text("line 3: no such zone")
    world.start()
    forwarding = world.stubs / "forwarding"
    wait_for("it is decided", lambda: "no policy" in world.daemons()["leased"]["reason"])
    forwarding.write_text("1")
    wait_for("it is off again", lambda: forwarding.read_text() == "0")
    assert any("on without a policy in force: it is off" in text for text in world.alarms())


def test_other_peoples_chains_are_noted_and_those_that_drop_alarm(world):
    (world.stubs / "policy.foreign").write_text("ip mine NOTE\nip docker FORWARD drop\n")
    first = world.start()
    world.pids()
    document = world.status()
    assert [row["note"] for row in document["notes"]] == [
        "foreign nftables chain: ip mine NOTE",
        "foreign nftables chain: ip docker FORWARD drop",
    ]
    text = "other nftables chains may drop what the policy accepts: ip docker FORWARD drop"
    assert text in world.alarms()
    assert "ip mine NOTE" in world.hafwctl("status", "-v").stdout
    first.send_signal(signal.SIGHUP)
    wait_for("a second load", lambda: world.status()["policy"][0]["generation"] == 2)
    first.kill()
    _, said = first.communicate(timeout=90)
    assert said.count("foreign_chains_found") == 1
    # The next hafwd loads nothing, but still checks for foreign chains.
    (world.stubs / "policy.foreign").write_text("ip mine NOTE\n")
    world.start()
    wait_for("a note", lambda: [row["note"] for row in world.status()["notes"]])
    assert world.runs().count("policy") == 3
    assert not [alarm for alarm in world.alarms() if "nftables chains" in alarm]


def test_devices_that_vanish_are_set_up_again(world):
    world.start()
    pids = world.pids()
    (world.stubs / "devices").unlink()
    wait_for("the devices are back", (world.stubs / "devices").exists)
    wait_for("an alarm", lambda: any("hv1-lan is missing" in alarm for alarm in world.alarms()))
    assert world.pids() == pids


def test_devices_that_cannot_be_set_up_hold_the_children_back(world):
    (world.stubs / "setup.error").write_text("gw1: there is no device lan0")
    world.start()
    wait_for("the alarm", lambda: any("no device lan0" in alarm for alarm in world.alarms()))
    assert {world.daemons()[name]["state"] for name in ("leased", "syncd")} == {"down"}
    (world.stubs / "setup.error").unlink()
    world.pids()


def test_what_set_up_cannot_mend_is_told_and_left_alone(world):
    world.start()
    pids = world.pids()
    (world.stubs / "down").touch()
    wait_for("the alarm", lambda: "segment lan: lan0 is down" in world.alarms())
    time.sleep(2.5)  # Wait for two polls.
    assert world.runs().count("setup") == 1
    assert world.pids() == pids
    (world.stubs / "down").unlink()
    wait_for("the end of it", lambda: "segment lan: lan0 is down" not in world.alarms())
    assert not [alarm for alarm in world.alarms() if "repaired" in alarm]


def test_an_unsafe_gate_is_said_loudly(world, monkeypatch):
    monkeypatch.setenv("HAFW_UNSAFE_GATE_ALWAYS_PASS", "1")
    world.start()
    world.pids()
    assert any(alarm.startswith("UNSAFE") for alarm in world.alarms())
    assert "--gate-always-pass" in (world.stubs / "runs").read_text()
