"""Test port forwards, named hosts, traces and the fast path of a DHCP line with real daemons.

The tests build on each other and must run in order.
"""

import json

import pytest

from tests.integration.sync.handoff.test_handoff import forwarded
from tests.support.provider import ADDRESS, FAR
from tests.support.provider_lab import provider_lab
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("providers")]
NAS = "2001:db8:7000:1::10"
POLICY = """\
zones: {lan: [lan], wan: [cable]}
addresses: {nas: {segment: lan, suffix: "::10"}}
rules:
  - {from: lan, to: any, action: accept}
  - {from: wan, to: lan, destination: nas, action: accept}
nat:
  masquerade: [{from: lan, to: wan}]
  dnat: [{on: cable, protocol: [tcp, icmp], to: 192.0.2.10}]
"""


@pytest.fixture(scope="module")
def site(lab_alone, tmp_path_factory):
    more = {"fast_path": {"enabled": True}}
    with provider_lab(tmp_path_factory.mktemp("line"), policy=POLICY, more=more) as made:
        yield made


def connect_from_outside(site, address, nas):
    site.run("client", f"ip address add {nas}/64 dev lan0 nodad")
    site.wait("server", f"ping -c1 -W1 -I {FAR[4]} {address} && ping -c1 -W1 -I {FAR[6]} {nas}")
    site.connect(address, "server", "client", "192.0.2.10", source=FAR[4], dialled=address)
    site.connect(nas, "server", "client", nas, source=FAR[6])


def wait_until_fast(site):
    """Wait until both directions of both connections bypass the ACTIVE gateway's IP stack."""
    active, _ = site.roles()

    def are_fast():
        before = forwarded(site.lab, active)
        for _ in range(50):
            site.speak(10)
        return forwarded(site.lab, active) - before < 25

    wait_for("the connections go fast", are_fast, 60)


def move(site):
    active, backup = site.roles()
    site.run(active, f"hafwctl group move main {backup} --yes --wait 30")


def verdict(site, gateway, source, destination):
    shown = site.tried(gateway, f"hafwctl trace tcp '{source}' '{destination}:80' --json").stdout
    return json.loads(shown)["verdict"]


def test_connections_from_outside_go_fast_and_survive_a_switchover(site):
    connect_from_outside(site, ADDRESS, NAS)
    wait_until_fast(site)
    move(site)
    wait_until_fast(site)


def test_a_trace_on_the_backup_knows_the_lease(site):
    _, backup = site.roles()
    assert verdict(site, backup, FAR[4], ADDRESS) == "forwarded"
    assert verdict(site, backup, FAR[6], f"[{NAS}]") == "forwarded"
    assert verdict(site, backup, FAR[6], f"[{NAS}1]") == "dropped"


def test_the_rules_follow_a_new_lease_without_a_load(site):
    provider = site.provider
    provider.address = "100.64.0.101"
    provider.prefix = "2001:db8:7100::/56"
    provider.start()
    move(site)  # This renews.
    site.forget()
    connect_from_outside(site, provider.address, NAS.replace("7000", "7100"))
    assert "+1 errors" in site.tried("client", f"ping -c1 -W9 -I {NAS} {FAR[6]}").stdout
    active, backup = site.roles()
    assert verdict(site, backup, NAS, f"[{FAR[6]}]") == "rejected"
    for name in (active, backup):
        site.wait(name, "hafwctl status", 90)
        assert "policy_drifted" not in str(site.status(name))


def test_a_flushed_ruleset_comes_back_with_the_addresses(site):
    for name in site.lab.gateways:
        site.run(name, "nft flush ruleset")
        site.wait(name, "nft list set inet hafw_policy line_address_cable_4 | grep 100.64.0.101")
    site.wait("server", f"ping -c1 -W1 -I {FAR[4]} 100.64.0.101")
