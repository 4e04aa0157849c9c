"""Test how the status learns and shows the length of the lease."""

import socket
from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from hafw.base.ipc.messages import LeaseLengthStatus, LeaseLimit, NoStandIn, encode
from hafw.base.paths import NodePaths
from hafw.cli.timers import timers_document
from hafw.runtime.clients.client import LocalClient
from hafw.status.document import merge
from hafw.status.overview import render_overview
from hafw.status.rows import build_tables
from tests.support.node_facts import CONFIG, healthy

LATE = LeaseLengthStatus(60, 15.0, LeaseLimit.DELAY, node_id=2, delay_ms=12.2)


def status_with(**lengths):
    nodes = [replace(facts, lease_length=lengths.get(name)) for name, facts in healthy().items()]
    return merge("lab", [build_tables(CONFIG, facts) for facts in nodes])


def overview(status, verbose=True):
    return render_overview(status, width=100, now=datetime.now(UTC), verbose=verbose).splitlines()


def test_the_active_node_tells_the_lease_and_its_limit():
    status = status_with(gw1=LATE, wit=replace(LATE, lease_ms=100))
    assert status["lease_length"] == {
        "lease_ms": 60, "is_tuned": True, "is_settled": True, "limit": "delay",
        "limited_by": "gw2", "delay_ms": 12.2, "renewal_ms": 15.0,
        "stand_in_ms": None, "no_stand_in": "old_release",
    }  # fmt: skip
    assert "Lease 60 ms: gw2 was 12 ms late." in " ".join(overview(status))
    assert "Lease" not in "".join(overview(status, verbose=False))


def test_the_outage_of_a_power_cut_follows_the_stand_in():
    status = status_with(gw1=replace(LATE, stand_in_ms=4, no_stand_in=None))
    told = " ".join(overview(status))
    assert "established connections about 6 ms, and new ones about 60 ms" in told


@pytest.mark.parametrize("reason", NoStandIn)
def test_each_obstacle_to_a_stand_in_has_a_sentence(reason):
    told = " ".join(overview(status_with(gw1=replace(LATE, no_stand_in=reason))))
    assert "There is no stand-in, because " in told
    assert f"because {reason}." not in told


@pytest.mark.parametrize("limit", LeaseLimit)
def test_each_limit_has_a_line_and_says_whether_the_lease_will_change(limit):
    status = status_with(gw2=replace(LATE, limit=limit))
    length = status["lease_length"]
    assert length["is_tuned"] == (limit not in ("given", "silence", "peer"))
    assert length["is_settled"] == (limit not in ("shortening", "not_at_rest"))
    [line] = [line for line in overview(status) if line.startswith("Lease 60 ms: ")]
    assert line != f"Lease 60 ms: {limit}."
    assert "None" not in line


def test_tables_of_the_last_release_have_no_length():
    tables = build_tables(CONFIG, healthy()["gw1"])
    del tables["lease"][0]["length"]
    assert merge("lab", [tables])["lease_length"] is None


@pytest.mark.parametrize("answer", [LATE, None])
def test_nobody_waits_for_a_daemon_that_does_not_know_the_question(answer, tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    paths = NodePaths("gw1")
    paths.run.mkdir()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as daemon:
        daemon.bind(str(paths.leased_socket))
        with LocalClient(paths).lease_length_asked() as take_length:
            _, sender = daemon.recvfrom(1000)
            if answer:
                daemon.sendto(encode(answer), sender)
            assert take_length() == answer


@pytest.mark.parametrize(
    ("quorum", "reason"), [("majority", ""), ("strict", "the quorum is strict")]
)
def test_the_timers_of_a_file_say_why_it_has_no_stand_in(quorum, reason):
    config = CONFIG.model_copy(update={"quorum": quorum})
    assert timers_document(config, merge("lab", []))["no_stand_in"] == reason
