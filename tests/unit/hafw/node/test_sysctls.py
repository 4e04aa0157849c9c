"""Test which sysctls a gateway's segments get."""

from hafw.features.network.sysctls import node_sysctls
from hafw.kernel import sysctl
from tests.support.node_facts import CONFIG


def test_only_a_segment_with_accept_ra_takes_advertisements_while_forwarding(monkeypatch):
    monkeypatch.setattr(sysctl, "_has_family", lambda _key: True)
    node = CONFIG.nodes["gw1"]
    wan = node.segments["wan"]
    wan = wan.model_copy(update={"accept_ra": True, "addresses": wan.addresses[:1]})
    settings = node_sysctls(node.model_copy(update={"segments": node.segments | {"wan": wan}}))
    found = [(at.key, at.value) for at in settings]
    assert [(key, value) for key, value in found if key.endswith("0/accept_ra")] == [
        ("net/ipv6/conf/lan0/accept_ra", "0"),
        ("net/ipv6/conf/wan0/accept_ra", "2"),
    ]
    assert ("net/ipv6/conf/wan0/disable_ipv6", "0") in found, "even without an IPv6 address"


def test_a_gateway_answers_no_arp_request_for_other_hosts():
    found = {setting.key: setting.value for setting in node_sysctls(CONFIG.nodes["gw1"])}
    for device in ("all", "lan0", "wan0"):
        assert found[f"net/ipv4/conf/{device}/proxy_arp"] == "0"
