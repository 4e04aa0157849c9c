"""Test that a cluster works beside nft files that drop everything at every hook."""

import pytest

from hafw.lab.lab import Lab
from tests.support.commands import hafwctl
from tests.support.network import on
from tests.support.own_lab import FOLDER, READY_S
from tests.support.probed_lab import MORE, ProbedLab

pytestmark = [pytest.mark.integration, pytest.mark.gate("features")]

POLICY = """
zones: {lan: [lan], wan: [wan]}
rules: [{to: [any, self], action: accept}]
nat: {masquerade: [{from: lan, to: wan}]}
nft: own.nft
"""
UPSTREAM = "    upstream: {wan: {address: 198.51.100.10}}\n"
HOOKS = ("prerouting", "input", "forward", "output", "postrouting")
PORTS = "{ lan0, wan0, sync0, sync1 }"
NAT = """
table ip nat {
  chain in { type nat hook prerouting priority -150; dnat to 192.0.2.20; }
}
"""


def dropping(family, hooks, priority):
    chains = [
        f"chain c{number} {{ type filter hook {hook} priority {priority}; policy drop; }}"
        for number, hook in enumerate(hooks)
    ]
    return "\n".join([f"table {family} t{priority + 500} {{", *chains, "}\n"])


def test_the_lease_the_checks_and_the_self_test_pass(lab_alone, tmp_path):
    tables = [
        dropping(family, HOOKS, priority)
        for family in ("inet", "ip", "ip6")
        for priority in (-500, 500)
    ]
    tables.append(dropping("netdev", [f"egress devices = {PORTS}"], 0))
    tables.append(dropping("netdev", ["ingress devices = { sync0, sync1 }"], 1))
    (tmp_path / "own.nft").write_text("".join(tables) + NAT)
    (tmp_path / "policy.yaml").write_text(POLICY)
    cluster = (FOLDER / "cluster.yaml").read_text().rstrip()
    (tmp_path / "cluster.yaml").write_text(f"{cluster}\n{UPSTREAM}{MORE}\n")
    lab = Lab(tmp_path / "cluster.yaml")
    lab.up()
    try:
        lab.wait_ready(READY_S)
        site = ProbedLab(lab)
        site.settle()
        assert not site.problems("gw1")
        assert all(peer.upstream == {1: True} for peer in site.leased("gw1").peers)
        assert not hafwctl("group", "move", "main", "gw2", "--yes").returncode
        assert on("client", "ping -c 1 -W 1 198.51.100.10 || echo dropped").endswith("dropped\n")
    finally:
        lab.down()
