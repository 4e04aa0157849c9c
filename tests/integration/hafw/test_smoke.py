"""Test a power cut, a planned move and a policy change in a lab with strict TCP and NAT.

This is the lab of `make test`. The control experiment, the same power cut without replication, is
in `test_drills_fail.py`.
"""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from hafw.base.process.privileges import Capability, user_of
from hafw.lab.drills.report import render_drill
from hafw.lab.drills.run import run_with_retry
from hafw.lab.files import lab_directory
from tests.support.api_page import examples
from tests.support.commands import HAFWCTL, hafwctl, well
from tests.support.own_lab import TOLERANT_TIMERS, own_lab
from tests.support.site import Site
from tests.support.time_bounds import excused
from tests.support.waiting import wait_15s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timed, pytest.mark.smoke]
TIMERS = "lease: {heartbeat_ms: 100, lease_ms: 1000}"
SERVERS = ("198.51.100.10", "2001:db8:2::10")


@pytest.fixture(scope="module")
def lab(lab_alone, tmp_path_factory):
    """Yield a lab in which a pause of the machine neither moves the group nor drops a ping."""
    with own_lab(tmp_path_factory.mktemp("lab"), TIMERS) as made:
        yield made


def test_translated_connections_survive_a_power_cut(lab_alone, tmp_path):
    """Run first, because the module's lab stays up once it exists."""
    with own_lab(tmp_path, f"lease: {TOLERANT_TIMERS}") as lab:
        *paused, result = run_with_retry(lab, "power-cut", "heal", print)
    excused.extend(map(render_drill, paused))
    assert result.passed, result.reasons
    assert {probe.family for probe in result.probes if "tcp" in probe.name} == {4, 6}
    assert all(reading.tcp_loose == 0 for reading in result.strict)
    assert result.steps[0].holder_before != result.steps[0].holder_after


def test_a_program_reads_the_status(lab):
    example = [sys.executable, "-c", examples()[1], lab.config_file]

    def agrees():
        # A pause of the machine may have left warnings.
        status = json.loads(hafwctl("status", "--json").stdout)
        codes = {problem["code"] for problem in status["problems"]}
        printed = subprocess.check_output(example, text=True)
        return set(re.findall(r"\w+", printed)) == (codes or {"healthy"})

    wait_for("the example prints the problems that hafwctl shows", agrees)


def test_an_applied_policy_filters_on_both_gateways(lab, tmp_path):
    cluster = Site(lab)

    def answered():
        ping = ("ping", "-c", "1", "-W", "1")
        return [cluster.execute("client", *ping, server)[0] == 0 for server in SERVERS]

    original = (lab.config_file.parent / "policy.yaml").read_text()
    rule = "  - {from: lan, to: wan, services: [ping], action: drop}\n"
    file = tmp_path / "policy.yaml"
    assert answered() == [True, True]
    log = lab_directory() / f"{(backup := cluster.backup())}.hafwd.log"
    known = log.read_text().count("\n")
    file.write_text(original.replace("rules:\n", f"rules:\n{rule}"))
    well("config", "apply", file)
    assert answered() == [False, False]
    well("group", "move", "main", backup, "--yes", "--wait", "20")
    command = [HAFWCTL, "log", "--json", "--rule", "rules.0", "--count", "2"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as watching:
        try:
            assert watching.stderr is not None
            watching.stderr.readline()  # It says when it listens.
            status = Path(f"/proc/{watching.pid}/status").read_text()
            assert f"Uid:\t{user_of('acctd').uid}\t" in status
            assert f"CapPrm:\t{1 << Capability.NET_ADMIN:016x}" in status
            assert answered() == [False, False]
            refused, _ = watching.communicate(timeout=60)
        finally:
            watching.kill()
    assert {json.loads(line)["dst"] for line in refused.splitlines()} == set(SERVERS)
    assert {json.loads(line)["out_device"] for line in refused.splitlines()} == {"wan0"}

    def logged():
        lines = log.read_text().split("\n")[known:-1]
        return {json.loads(line)["event"] for line in lines if line.startswith("{")}

    wait_for("hafwd logs both", lambda: logged() >= {"revision_learnt", "group_moved"})
    well("config", "rollback")
    assert answered() == [True, True]
