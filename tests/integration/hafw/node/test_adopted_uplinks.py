"""Test that uplinks follow their upstream checks under a hafw-leased of an earlier release."""

import pytest

from hafw.lab.drills.faults import FaultInjector
from hafw.lab.namespaces import namespace_of
from hafw.lab.timeouts import wait_until
from hafw.policy.loader.uplink_routes import PRIORITY
from tests.support.ct_namespaces import inside
from tests.support.earlier_release import TODAY, first_release_lab
from tests.support.own_lab import FOLDER

pytestmark = [pytest.mark.integration, pytest.mark.long, pytest.mark.timeout(300)]
UPSTREAM = '    upstream: {wan: {address: "2001:db8:2::10"}, lan: {address: 192.0.2.10}}\n'
UPLINKS = """
uplinks:
  outer: {segment: wan, via: 198.51.100.10, id: 1}
  inner: {segment: lan, via: 192.0.2.10, id: 2}
"""


def usable_uplinks():
    rules = inside(namespace_of("gw1"), "ip", "rule", "show", "pref", str(PRIORITY + 2))
    return {name for name, table in (("outer", "74101"), ("inner", "74102")) if table in rules}


def applies(lab, file):
    with lab.spawn(
        "gw1", [str(TODAY / "hafwctl"), "policy", "apply", "--local", str(file)]
    ) as run:
        return run.wait(60) == 0


def mute(host, on):
    keys = ("net.ipv4.icmp_echo_ignore_all", "net.ipv6.icmp.echo_ignore_all")
    inside(namespace_of(host), "sysctl", "-qw", *(f"{key}={int(on)}" for key in keys))


@pytest.mark.parametrize("commit", ["17b8730", "52ede1a"])
def test_only_the_uplink_whose_check_fails_takes_no_new_flows(lab_alone, tmp_path, commit):
    source, policy = tmp_path / "cluster.yaml", (FOLDER / "policy.yaml").read_text()
    source.write_text((FOLDER / "cluster.yaml").read_text() + UPSTREAM)
    (tmp_path / "policy.yaml").write_text(policy)
    (tmp_path / "uplinks.yaml").write_text(policy + UPLINKS)
    with first_release_lab(tmp_path / "old", commit, source) as lab:
        before = lab.pids("gw1")
        lab.choose("gw1", TODAY)
        FaultInjector(lab).kill("gw1", "hafwd")
        assert wait_until(30, lambda: lab.pids("gw1").get("hafwd") not in (None, before["hafwd"]))
        lab.wait_ready(60)
        # The command is refused while the new hafwd still loads the policy that it found.
        assert wait_until(60, lambda: applies(lab, tmp_path / "uplinks.yaml"))
        assert wait_until(20, lambda: usable_uplinks() == {"outer", "inner"})
        for host, other in (("server", "inner"), ("client", "outer")):
            mute(host, True)
            assert wait_until(20, lambda other=other: usable_uplinks() == {other})
            mute(host, False)
            assert wait_until(20, lambda: usable_uplinks() == {"outer", "inner"})
        assert lab.pids("gw1")["leased"] == before["leased"]
