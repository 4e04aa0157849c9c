"""Test the files and conditions of a policy that are written in nft syntax."""

import re
import socket

import pytest

from hafw.base.errors import ConfigError
from hafw.kernel.netns import entered
from hafw.policy.reader import load_policy, pack
from hafw.policy.sources import VERSION, unpack
from hafw.revisions.validation import check_file
from tests.support.network import mac_of
from tests.support.policy_namespaces import LAB, SERVER, VIP_WAN, datagram, send_frame, silent
from tests.support.policy_packets import ZONES, arrived, load

pytestmark = [
    pytest.mark.integration,
    pytest.mark.gate("policy"),
    pytest.mark.usefixtures("afresh"),
]
OPEN = "rules: [{to: [any, self], action: accept}]\nnft: own.nft\n"


def forward(rule, table="inet mine"):
    hook = "type filter hook forward priority 5"
    return f"table {table} {{\n chain c {{\n  {hook}\n  {rule}\n }}\n}}\n"


def with_file(site, text, policy=OPEN):
    (site.run_root / "own.nft").write_text(text)
    return load(site, policy)


def test_tables_come_and_go_with_the_policy_and_leave_others_of_their_name_alone(site):
    site.nft("add table ip filter; add chain ip filter dockers")
    drop = "iifname $lan_in oifname $wan_out udp dport { 2, 3 } jump { counter drop; }"
    with_file(site, forward(drop, "ip filter") + forward(drop, "ip6 filter"))
    assert arrived(site, [1, 2, 3, 4]) == [1, 4]
    result = site.apply(verify=True)
    assert (result.error, result.foreign) == ("", ())
    site.nft("flush chain ip6 hafw_nft_filter c")
    assert "drift" in site.apply(verify=True).error
    load(site, "rules: [{action: accept}]")
    assert arrived(site, [2]) == [2]
    assert "hafw_nft" not in site.nft("list tables")
    assert "dockers" in site.nft("list table ip filter")


def test_rules_have_conditions_and_chains_in_nfts_words(site):
    chain = """
define DROPPED = 2
table inet hafw_policy {
  chain mine { ip saddr != @list_office_4 ip daddr != @vips4 drop
    udp dport 1 accept; udp dport $DROPPED drop; }
}"""
    rules = """
nft: own.nft
addresses: {office: [192.0.2.0/28]}
rules:
- {from: lan, jump: mine, action: continue}
- {nft: "udp dport $DROPPED - 3 ether saddr != 02:00:00:00:00:ff", action: accept}
"""
    with_file(site, chain, rules)
    assert arrived(site, [1, 2, 3, 4]) == [1, 3]


@pytest.mark.parametrize("family", [4, 6])
def test_a_file_translates_and_marks_a_flow_that_stays_the_groups(site, family):
    nat = """
table inet nat { chain out { type nat hook postrouting priority srcnat
  ip saddr $lan_net4 snat to $wan_vip4
  ip6 saddr $lan_net6 snat to $wan_vip6
}
}
"""
    with_file(site, nat + forward("ct mark set ct mark & 0xffff0000 | 5"))
    listener = site.listen(site.server, family, 80)
    site.connect(site.client, family, SERVER[family], 80)
    assert site.accept(listener)[1] == VIP_WAN[family]
    assert f"mark={0x10410005} " in site.flows("-p", "tcp")[0]


@pytest.mark.parametrize(
    ("table", "hook"),
    [("inet", "input"), ("ip", "prerouting"), ("netdev", "ingress device $lan_out")],
)
def test_heartbeats_pass_a_file_that_drops_everything(site, table, hook):
    with_file(
        site,
        f"table {table} t {{ chain c {{ type filter hook {hook} priority 0; policy drop; }}; }}",
    )
    ends = "192.0.2.2", "192.0.2.1"
    for port in (7410, 7419):
        listener = site.socket(site.gateway, 4, socket.SOCK_DGRAM, port=port)
        send_frame(site.client, 4, *ends, 17, datagram(4, *ends, port, port, b""), b"\xff" * 6)
        assert silent(listener) == (port != 7410)


REFUSED = [
    ("# flush ruleset\n  flush   ruleset", "2: column 3: flush ruleset would remove"),
    (forward("tcp dprot 22 drop"), "4: column 7: nft refuses this: syntax error"),
    (forward("iifname $lan_in jump nowhere"), "4: column 24: nft refuses this"),
    (forward("iifname $lan_inn drop"), "4: column 11: $lan_inn is not defined on gw1"),
    (forward("ct mark set 5"), "4: column 3: a rule of chain c overwrites"),
    (forward("ct mark 3 ct mark set meta mark"), "4: column 13: a rule of chain c overwrites"),
    (forward("ct mark set ct mark | 0x10000"), "4: column 3: a rule of chain c overwrites"),
    (forward("ct mark set ct mark & 0xff"), "4: column 3: a rule of chain c overwrites"),
    ("\ninsert rule inet hafw_policy forward accept", "2: column 18: this changes hafw's own"),
    ("delete table inet hafw_state", "1: column 19: this changes hafw's own"),
    ("add element inet hafw_policy vips4 { 10.0.0.1 }", "1: column 18: this changes hafw's own"),
    (
        "table ip t {\nchain c { type nat hook prerouting priority -195; }\n}",
        "2: column 1: this chain",
    ),
    ("table ip t { flags dormant; }", "1: column 14: a policy's tables and chains have no flags"),
    ('include "*.nft"', "1: column 1: includes form a cycle"),
]


@pytest.mark.parametrize(("text", "said"), REFUSED)
def test_what_would_break_hafw_is_refused_with_its_place(site, text, said):
    before = site.digest()
    with pytest.raises(ConfigError) as caught:
        with_file(site, text)
    assert f"own.nft:{said}" in str(caught.value)
    assert site.digest() == before


@pytest.mark.parametrize(
    ("key", "said"),
    [
        ('nft: "tcp dprot 1"', "nft: nft refuses this: syntax error"),
        ('nft: "ct mark set 1"', "nft: a rule of chain"),
        ("jump: mine", "jump: no nft file has rules for it"),
        ("jump: tcp_ends", "jump: is a chain of hafw's own"),
    ],
)
def test_a_rule_is_blamed_for_its_words(site, key, said):
    with pytest.raises(ConfigError, match=f"policy.yaml:4: rules.1.{said}"):
        load(site, f"rules:\n- {{action: accept}}\n- {{{key}, action: drop}}")


def test_check_names_the_included_file(site, tmp_path):
    (tmp_path / "policy.yaml").write_text(ZONES + OPEN)
    (tmp_path / "own.nft").write_text('\n\ninclude "more.nft"')
    (tmp_path / "more.nft").write_text(forward("tcp dprot 22"))
    with entered(site.gateway):
        (line,) = check_file(tmp_path / "policy.yaml", site.cluster).lines
    assert line.startswith(f"{tmp_path}/more.nft:4: column 7: ")


def test_habits_of_a_single_router_are_warned_of(site):
    text = 'define LAN = "lan0"\n' + forward('iifname $LAN oifname "wan0" ct mark 1 drop')
    text += "table ip n { chain c { type nat hook postrouting priority 100; masquerade; }; }"
    masquerade, mark, device = with_file(site, text).warnings
    assert "own.nft:8: masquerade" in masquerade
    assert "own.nft:5: hafw's bits" in mark
    assert device.endswith("not lan0; write iifname $lan_in")


def test_a_pack_needs_none_of_its_files_however_they_were_saved(site, tmp_path):
    files = {
        "policy.yaml": (ZONES + OPEN + "addresses: {l: {file: l.txt}}").encode(),
        "own.nft": '# Büro\r\ninclude "./*.conf"\r\n'.encode("cp1252"),
        "a.conf": forward("udp dport 1 \\\r\n ip saddr $list_l4 drop").encode("utf-16"),
        "b.conf": forward("udp dport 1 ip6 saddr $list_l6 drop").encode("utf-8-sig"),
        "l.txt": b"192.0.2.10\n2001:db8:1::10",
    }
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    packed = pack(tmp_path / "policy.yaml")
    for name in files:
        (tmp_path / name).unlink()
    (tmp_path / "pack").write_bytes(packed)
    assert site.apply(tmp_path / "pack").error == ""
    assert arrived(site, [1, 2]) == [2]
    assert load_policy(tmp_path / "pack").nft == ["own.nft"]
    with pytest.raises(ConfigError, match="damaged"):
        unpack(packed[:-1])
    with pytest.raises(ConfigError, match="newer"):
        unpack(packed.replace(b"\1", bytes([VERSION + 1]), 1))


def test_the_examples_of_the_page_are_loaded(site):
    page = (LAB.parents[1] / "docs/reference/nft.md").read_text()
    for name, text in re.findall(r"```nft\n# (\S+)(.*?)```", page, re.DOTALL):
        (site.run_root / name).write_text(text)
    assert [
        load(site, text).warnings for text in re.findall("```yaml(.*?)```", page, re.DOTALL)
    ] == [()] * 3


def test_sets_that_packets_fill_and_objects_are_copied_and_no_drift(site):
    with_file(site, """
table inet mine {
  set seen { type inet_service; flags dynamic; counter; }
  map ports { type inet_service : verdict; flags interval; counter
    elements = { 1-2 : continue, * : drop }; }
  quota q { over 1 mbytes }
  limit l { rate over 1000/second }
  counter n {}
  ct timeout short { protocol udp; l3proto ip; policy = { unreplied: 5 }; }
  ct helper f { type "ftp" protocol tcp; }
  chain c {
    type filter hook forward priority 5
    add @seen { udp dport } counter name n quota name q drop
    limit name l drop
    meter each { udp dport limit rate over 2/hour burst 2 packets } drop
    tcp dport 21 ct helper set "f" reset tcp option sack-perm
    udp dport vmap @ports
  }
}""")  # fmt: skip
    before = site.digest()
    assert (arrived(site, [1, 3]), arrived(site, [1, 2])) == ([1], [2])
    assert site.digest() == before


def test_what_no_packet_meets_is_warned_of(site):
    text = forward('iifname $lan_out oifname "eth1" drop') + "table ip t { chain lost { drop; }; }"
    way, device, chain = with_file(site, text).warnings
    assert way.endswith("write $..._in")
    assert device.endswith("own.nft:4: cluster.yaml gives gw1 no device eth1")
    assert "own.nft:7: chain lost has no hook" in chain


def test_a_mark_of_a_file_does_not_open_a_device_that_the_gate_has_not(
    site, tmp_path, monkeypatch
):
    cluster = tmp_path / "cluster.yaml"
    text = site.cluster.read_text().replace("device: lan0", "device: lan9")
    cluster.write_text(text + "devices: {vpn: {device: lan0, group: main}}\n")
    monkeypatch.setattr(site, "cluster", cluster)
    with_file(site, forward("meta mark set 7").replace("hook forward", "hook prerouting"))
    listener = site.socket(site.server, 4, socket.SOCK_DGRAM, port=9)
    mac = mac_of(site.gateway, "lan0")
    ends = "192.0.2.10", SERVER[4]
    send_frame(
        site.client,
        4,
        *ends,
        17,
        datagram(4, *ends, 9, 9, b""),
        bytes.fromhex(mac.replace(":", "")),
    )
    assert silent(listener)
    assert site.counter("held_elsewhere") == 1
