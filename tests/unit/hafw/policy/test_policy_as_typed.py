"""Test what `hafwctl check` reports for policies with common spellings and mistakes."""

from ipaddress import IPv4Address

import pytest
from click.testing import CliRunner

from hafw.cli.main import cli
from tests.support.paths import ROOT

LAB = ROOT / "hafw/lab/cluster.yaml"
MANY = ", ".join(str(IPv4Address("10.9.0.0") + n) for n in range(1500))

REFUSED = {
    "the last source is commented out": (
        "rules:\n- from: wan\n  to: self\n  source:\n    # - 203.0.113.7\n  services: [ssh]\n"
        "  action: accept",
        ["rules.0.source: needs at least 1 entry; remove the key for no condition"],
    ),
    "the last service is commented out": (
        "rules:\n- from: wan\n  to: lan\n  services:\n    # - https\n  action: accept",
        ["rules.0.services: needs at least 1 entry; remove the key for no condition"],
    ),
    "a port is published to nobody": (
        "nat: {dnat: [{on: wan, ports: 22, to: 192.0.2.20, source: }]}",
        ["nat.dnat.0.source: needs at least 1 entry"],
    ),
    "an IPv6 port without brackets": (
        "nat: {dnat: [{on: wan, ports: 443, to: '2001:db8:1::20:8443'}]}",
        ["write [2001:db8:1::20]:8443, or [2001:db8:1::20:8443] if it is all address"],
    ),
    "a server that is a gateway": (
        "nat: {dnat: [{on: wan, ports: 8443, to: '192.0.2.1:443'}]}",
        ["nat.dnat.0.to.0: this is gw1's own address and would be lost in a failover; use a VIP"],
    ),
    "iptables' word for an ICMP type": (
        "services: {slow: {icmp: [ttl-exceeded]}}",
        ["services.slow.icmp.0: is not a type that nft knows; did you mean time-exceeded?"],
    ),
    "numbers and any": (
        "services: {p: {icmp: [8]}, every: {tcp: any}}\n"
        "rules: [{from: lan, services: [8080], action: accept}]\nssh_from: any",
        [
            "write echo-request",
            "write 1-65535 for all ports",
            "for a port, write tcp: 8080 or udp: 8080",
            'write 0.0.0.0/0 and "::/0" for all',
        ],
    ),
    "ranges and networks as one address": (
        "nat:\n  snat: [{from: lan, to: wan, address: 198.51.100.77-198.51.100.70}]\n"
        "  dnat: [{on: wan, vip: 198.51.100.0/24, ports: 80, to: 192.0.2.20}]",
        ["from a lower to a higher address", "one address, without a prefix length"],
    ),
}
FINE = {
    "hairpin": (
        "rules: [{from: lan, to: wan, action: accept}]\n"
        "nat:\n  masquerade: [{from: lan, to: [wan, lan]}]\n"
        "  dnat: [{on: [wan, lan], vip: 198.51.100.254, ports: 443, to: 192.0.2.20}]"
    ),
    "one port and one network": (
        "services: {web: {tcp: 8080}}\nrules: [{from: lan, services: web, action: accept}]\n"
        "ssh_from: 192.0.2.0/24"
    ),
    "a long list": f"rules: [{{from: wan, source: [{MANY}], action: drop}}]",
}


def check(folder, text):
    file = folder / "policy.yaml"
    file.write_text(f"zones: {{lan: [lan], wan: [wan]}}\n{text}\n")
    result = CliRunner().invoke(cli, ["check", str(file), "--cluster", str(LAB)])
    return result.exit_code, result.stdout, result.stderr


@pytest.mark.parametrize("what", REFUSED)
def test_what_means_something_else_is_refused_with_the_right_words(what, tmp_path):
    text, said = REFUSED[what]
    code, _, errors = check(tmp_path, text)
    assert code == 1
    lines = errors.splitlines()
    assert len(lines) == len(said)
    assert all(words in line for words, line in zip(said, lines, strict=True)), errors


@pytest.mark.parametrize("what", FINE)
def test_what_people_expect_is_fine(what, tmp_path):
    code, output, errors = check(tmp_path, FINE[what])
    assert (code, errors) == (0, "")
    assert ": fine" in output


def test_the_usual_last_line_is_warned_of(tmp_path):
    rules = "rules: [{from: lan, to: wan, action: accept}, {from: wan, action: drop, log: true}]\n"
    code, output, errors = check(
        tmp_path, rules + "nat: {dnat: [{on: wan, ports: 443, to: 192.0.2.20}]}"
    )
    assert code == 0
    assert ": fine" in output
    assert "warning: rules.1 drops what nat.dnat.0 translates to 192.0.2.20" in errors
    assert "log_refused: true" in errors
