"""Test `hafwctl host`, and names in rules and commands, in a lab."""

import shutil
from contextlib import ExitStack

import pytest

from tests.integration.hafw.node.test_blocked_hosts_lab import (
    LATER,
    OTHER,
    BlockingSite,
    lab,  # noqa: F401
    passes,
)
from tests.support.policy_namespaces import CLIENT, SERVER

pytestmark = [pytest.mark.integration, pytest.mark.gate("lab"), pytest.mark.timeout(400)]


class TestNamedHosts:
    def test_the_weekly_jobs(self, lab, tmp_path):  # noqa: F811
        with ExitStack() as stack:
            site = BlockingSite(lab, tmp_path, stack)
            site.whole()
            backup = next(node for node in site.gateways if node != site.active())

            def run(words, code=0):
                return site.type(backup, words, code)

            def row(name):
                return next(row for row in run("host list --json") if row["name"] == name)

            run(f"host name {CLIENT[4]} laptop --dry-run")
            assert not any(row["name"] for row in run("host list --json"))
            assert run(f"host name {CLIENT[4]} laptop --json")["changed"]
            assert "laptop" in str(run("config history"))
            assert "in use by" in run(f"host reserve laptop {OTHER[4]}", 1)
            run(f"host reserve laptop {CLIENT[4]}")

            pair = site.open_pair(LATER, 10)
            row("laptop")
            assert passes(pair)
            laptop = row("laptop")
            assert (laptop["macs"], laptop["reserved"]) == ([site.mac], [CLIENT[4]])
            assert LATER in laptop["addresses"]
            assert laptop["rx_bps"] > 0 < laptop["tx_bps"]
            assert {flow["src_name"] for flow in run("flows --address laptop --json")} == {
                "laptop"
            }

            run("host block laptop --why virus")
            assert not passes(pair, 0.4)
            assert site.is_offline(CLIENT[4], LATER)
            assert site.is_online(OTHER[4])
            assert row("laptop")["ban"]["why"] == "virus"
            [entry] = run("set list blocked --json")
            assert (entry["host"], entry["by"]) == ("laptop", f"root@{backup}")
            run(f"host unblock {CLIENT[4]}")
            assert site.is_online(CLIENT[4], LATER)
            assert not run("host unblock laptop --json")["changed"]

            # A directory without hosts.yaml keeps the hosts.
            checkout = tmp_path / "checkout"
            run(f"config show --to {checkout}")
            shutil.move(checkout / "hosts.yaml", tmp_path)
            policy = checkout / "policy.yaml"
            policy.write_text(policy.read_text().replace("source: kids", "source: [kids, laptop]"))
            assert "hosts.yaml" not in run(f"config diff {checkout} --json")["diff"]
            run(f"config apply {checkout}")
            assert site.is_offline(CLIENT[4], LATER)
            assert "(laptop)" in run(f"trace tcp laptop {SERVER[4]}:80", 1)
            assert "the policy uses the name laptop" in run("host forget laptop", 1)
            run("config rollback --yes")
            run("host forget laptop")
            assert site.is_online(CLIENT[4], LATER)
            assert not any(row["name"] for row in run("host list --json"))
