"""Test in a lab that a policy's tests stop every apply, and nothing else."""

import pytest

from tests.support.commands import HAFWCTL
from tests.support.own_lab import FOLDER, TOLERANT_TIMERS, own_lab

pytestmark = [pytest.mark.integration, pytest.mark.gate("features")]
POLICY = (FOLDER / "policy.yaml").read_text() + "addresses: {banned: {live: true}}\n"
FAILING = POLICY + "tests: [{from: wan, to: self, tcp: 8080, expect: refused}]\n"
PASSING = FAILING.replace("expect: refused", "expect: accepted")


def test_failing_tests_stop_an_apply_but_no_boot_list_change_or_rollback(lab_alone, tmp_path):
    with own_lab(tmp_path, f"lease: {TOLERANT_TIMERS}", FAILING) as lab:

        def hafwctl(words, code=0):
            process = lab.spawn("gw1", [HAFWCTL, *words.split()], stdout=-1, stderr=-1, text=True)
            output = "".join(process.communicate(timeout=200))
            assert process.returncode == code, output
            return output

        hafwctl("set add banned 203.0.113.66")
        policy = lab.config_file.with_name("policy.yaml")
        policy.write_text(FAILING + "clamp_mss: true\n")
        for command in (
            "config apply --yes",
            "config apply --local --node gw1",
            f"config apply {policy}",
            f"config apply {policy} --local --node gw1",
            f"config apply {policy} --dry-run",
        ):
            output = hafwctl(command, 1)
            assert "tests.0: expected refused" in output
            assert "nat.dnat.0" in output
        by_list = "rules:\n  - {from: wan, to: lan, source: banned, tcp: 445, action: accept}\n"
        unproven = POLICY.replace("rules:\n", by_list)
        policy.write_text(unproven + "tests: [{from: wan, to: lan, expect: refused}]\n")
        output = hafwctl("config apply --dry-run")
        assert "tests.0 cannot be proven, because of rules.0" in output
        assert "wan to lan, tcp 445, may now be accepted (rules.0)" in output
        assert "nat.dnat.0" in hafwctl("policy show --to 192.0.2.20")
        policy.write_text(PASSING)
        hafwctl("config apply --yes")
        assert hafwctl("policy show --text") == PASSING
        hafwctl("config rollback --yes")
        assert hafwctl("policy show --text") == FAILING
        hafwctl("config rollback 0")
