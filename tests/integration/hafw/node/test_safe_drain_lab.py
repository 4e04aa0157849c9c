"""Test that the exit codes of moves, drains and applies are true, as one machine sees them."""

import pytest

from hafw.lab.lab import Lab
from tests.support.commands import hafwctl
from tests.support.network import on
from tests.support.own_lab import FOLDER, own_lab
from tests.support.probed_lab import MORE, ProbedLab, in_switch
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.system,
    pytest.mark.timeout(400),
    pytest.mark.gate("daemons"),
]

DRAIN = "node drain gw1 --yes"
MOVE = "group move main gw2 --yes"


@pytest.fixture(scope="module")
def running(lab_alone, tmp_path_factory):
    Lab().down()
    with own_lab(tmp_path_factory.mktemp("safe_drain"), MORE) as lab:
        yield ProbedLab(lab)


@pytest.fixture
def cluster(running):
    run("node online gw1")
    running.settle()
    wait_for("a healthy cluster", lambda: hafwctl("status", machine="gw1").returncode == 0, 40)
    return running


def run(command, code=0):
    done = hafwctl(*command.split(), machine="gw1")
    assert done.returncode == code, done.stdout + done.stderr
    return done.stderr


def test_status_succeeds_straight_after_a_change(cluster, tmp_path):
    rule = "rules:\n  - {from: lan, tcp: 1000, action: drop}\n"
    file = tmp_path / "policy.yaml"
    file.write_text((FOLDER / "policy.yaml").read_text().replace("rules:\n", rule))
    for change in (f"config apply {file}", "config rollback", "config rollback --yes"):
        run(change)
        run("status")


def test_only_force_drains_to_a_dead_port(cluster):
    on("client", "ping -c 1 192.0.2.1; ping -c 1 192.0.2.2")
    with in_switch('iifname "gw2-lan0" drop'):
        wait_for("the dead port", lambda: "self_test_port" in cluster.problems("gw2"), 30)
        for command in (DRAIN, MOVE, "cluster restart --yes"):
            assert "--force" in run(command, 1)
        assert cluster.holder() == "gw1"
        run(f"{DRAIN} --force")
        cluster.rounds("gw2", "lost", 15)
        assert cluster.holder() == "gw2"


def test_a_drain_fails_if_the_new_holder_turns_out_to_be_filtered(cluster):
    vrid = cluster.lab.config.groups["main"].vrid
    with in_switch(f'iifname "gw2-lan0" ether saddr 00:00:5e:00:01:{vrid:02x} drop'):
        assert "MAC" in run(DRAIN, 1)
        assert cluster.holder() == "gw1"
    run(f"{DRAIN} --force")


def test_a_drain_succeeds_only_while_enough_votes_remain(cluster):
    cluster.lab.silence("wit")
    try:
        assert "would not survive the loss of gw1" in run(f"{DRAIN} --wait 10", 1)
    finally:
        cluster.lab.heal("wit")
    run(DRAIN)
    cluster.lab.power_off("gw1")
    on("client", "ping -c 3 -w 10 198.51.100.10; ping -c 1 -w 10 2001:db8:2::10")
