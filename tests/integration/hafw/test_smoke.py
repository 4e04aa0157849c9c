"""Test a power cut, planned moves and a policy change in a lab with strict TCP and NAT.

This is the lab of `make test`. The control experiment, the same power cut without replication, is
in `test_drills_fail.py`.
"""

import json
import re
import subprocess
import sys

import pytest

from tests.support.api_page import examples
from tests.support.commands import hafwctl, well
from tests.support.running import Running, run, wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timed, pytest.mark.smoke]
SERVERS = ("198.51.100.10", "2001:db8:2::10")


def test_a_program_reads_the_status(shared_lab):
    example = [sys.executable, "-c", examples()[1], shared_lab.config_file]

    def agrees():
        # Earlier tests may have left warnings in the shared lab.
        status = json.loads(hafwctl("status", "--json").stdout)
        codes = {problem["code"] for problem in status["problems"]}
        printed = subprocess.check_output(example, text=True)
        return set(re.findall(r"\w+", printed)) == (codes or {"healthy"})

    wait_for("the example prints the problems that hafwctl shows", agrees)


def test_translated_connections_survive_a_power_cut(shared_lab):
    result = run(shared_lab, "power-cut", "heal")
    assert result.passed, result.reasons
    assert {probe.family for probe in result.probes if "tcp" in probe.name} == {4, 6}
    assert all(reading.tcp_loose == 0 for reading in result.strict)
    assert result.steps[0].holder_before != result.steps[0].holder_after


def test_connections_survive_planned_moves(shared_lab):
    result = run(shared_lab, "there-and-back", "")
    assert result.passed, result.reasons
    assert all(step.holder_before != step.holder_after for step in result.steps)


def test_an_applied_policy_filters_on_both_gateways(shared_lab, tmp_path):
    cluster = Running(shared_lab)

    def answered():
        ping = ("ping", "-c", "1", "-W", "1")
        return [cluster.run("client", *ping, server)[0] == 0 for server in SERVERS]

    original = (shared_lab.config_file.parent / "policy.yaml").read_text()
    rule = "  - {from: lan, to: wan, services: [ping], action: drop}\n"
    file = tmp_path / "policy.yaml"
    assert answered() == [True, True]
    file.write_text(original.replace("rules:\n", f"rules:\n{rule}"))
    well("policy", "apply", file)
    assert answered() == [False, False]
    well("group", "move", "main", cluster.backup(), "--yes", "--wait", "20")
    assert answered() == [False, False]
    well("policy", "rollback")
    assert answered() == [True, True]
