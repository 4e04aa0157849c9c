"""Test what the command `hafwctl policy import` writes, reports and refuses."""

import json
import re
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from hafw.base.errors import HafwError
from hafw.cli.policy.commands import policy
from tests.support.paths import ROOT, SUPPORT
from tests.support.policy_namespaces import LAB

pytestmark = pytest.mark.integration
RULESETS = SUPPORT / "rulesets"
PAGE = ROOT / "docs/reference/import.md"
DEVICES = "--device eth0=wan --device eth1=lan"
KNOWN = "-P FORWARD DROP\n-A FORWARD -m state --state ESTABLISHED -j ACCEPT\n"
OPEN_FILTER = "*filter\n:INPUT ACCEPT\n:FORWARD ACCEPT\n:OUTPUT ACCEPT\nCOMMIT\n"


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HAFW_CONFIG", str(LAB / "cluster.yaml"))


@pytest.fixture
def reviewed():
    """Keep the questions to the model, which take a second for each import."""


@pytest.fixture(autouse=True)
def _without_the_model(request, monkeypatch):
    if "reviewed" not in request.fixturenames:
        monkeypatch.setattr("hafw.tools.migrate.firewall.review.review", lambda *_: None)
        monkeypatch.setattr("hafw.policy.lint.warnings.lint", lambda *_, **__: [])


def whole(rules):
    """Complete the lines of `iptables -S` with the policies that they lack."""
    lacking = [name for name in ("INPUT", "FORWARD", "OUTPUT") if f"-P {name}" not in rules]
    return rules + "".join(f"-P {name} ACCEPT\n" for name in lacking)


def run(text, flags=DEVICES):
    """Run `policy import` on the text, and return its output and its error message."""
    if text is not None:
        Path("old").write_bytes(text.encode() if isinstance(text, str) else text)
    done = CliRunner().invoke(policy, ["import", "old", *flags.split()])
    assert isinstance(done.exception, HafwError | SystemExit | None), done.exception
    return done.stdout, done.stderr if done.exit_code == 2 else str(done.exception or "")


def written():
    return Path("policy.yaml").read_text()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "latin-1"])
def test_the_page_s_example_however_it_was_saved(encoding, reviewed):
    _, original, meant = re.findall(r"(?s)```\w*\n(.*?)```", PAGE.read_text())
    said, error = run(f"# Büro\n{original}".replace("\n", " \r\n").encode(encoding))
    assert (error, written().partition("\n")[2]) == ("", meant)
    assert "mapped: eth0 is wan" in said
    assert "equal: the policy accepts" in said


def test_every_rule_is_reported_and_a_lost_drop_fails(reviewed):
    rules = ["-m string --string a -j DROP", "-m u32 --u32 0=1 -j ACCEPT", "-i eth1 -j ACCEPT"]
    rules += ["-i tun0 -j ACCEPT", "-j TTL --ttl-set 9"]
    text = KNOWN + "".join(f"-A FORWARD {rule}\n" for rule in rules)
    said, error = run(whole(text), f"{DEVICES} --device tun0=none --json")
    rows = json.loads(said)
    assert list(rows[0]) == ["outcome", "file", "line", "rule", "why"]
    assert sorted((row["line"], row["outcome"]) for row in rows if row["line"]) == [
        (2, "not needed"), (3, "more open"), (3, "unproven"), (4, "left out"), (5, "yaml"),
        (6, "not needed"), (7, "nft"),
    ]  # fmt: skip
    assert "may allow more" in error
    assert "# MORE OPEN: left out: -m string" in written()


def test_a_mistake_of_the_original_that_an_apply_refuses_is_named(reviewed):
    Path("old").write_text(
        "table inet f { chain c { type filter hook forward priority 0; policy drop;\n"
        "ct state established accept; iifname eth1 ip saddr 192.0.2.9 drop\n"
        "iifname eth1 accept; }; }\n"
    )
    done = CliRunner().invoke(policy, ["import", "old", *DEVICES.split()])
    assert "an apply will refuse this: rules." in done.stderr
    assert "keeps out 192.0.2.9 only in IPv4" in done.stderr


def test_devices_and_the_router_s_address_are_found():
    said, error = run(
        f"{whole(KNOWN)}-A FORWARD -i eth0 -s 192.0.2.0/24 -j DROP\n"
        "-A FORWARD -i eth1 -s 192.0.2.0/25 -o eth+ -j ACCEPT\n"
        "-A INPUT -d 198.51.100.77 -m state --state NEW -j DROP\n"
        "*nat\n-A POSTROUTING -o eth0 -j SNAT --to 198.51.100.77\nCOMMIT\n",
        "",
    )
    assert (error, "198.51.100.77 is 198.51.100.254" in said) == ("", True)
    assert "{from: lan, to: [lan, wan], source: 192.0.2.0/25, action: accept}" in written()
    assert "destination: [198.51.100.1-198.51.100.2, 198.51.100.254], action: drop" in written()
    assert "{from: any, to: wan, address: 198.51.100.254}" in written()


def test_of_two_devices_with_a_segment_s_addresses_neither_is_guessed():
    text = KNOWN + "".join(f"-A FORWARD -i eth{n} -s 192.0.2.0/24 -j ACCEPT\n" for n in (1, 2))
    assert "--device eth1=NAME --device eth2=NAME" in run(text, "")[1]
    assert "eth2 is lan (by the addresses" in run(text, "--device eth1=none")[0]


@pytest.mark.parametrize(("device", "flags"), [("sync1", ""), ("eth7", "--device eth7=sync1")])
def test_a_rule_for_the_sync_link_is_not_needed(device, flags):
    said, error = run(whole(f"-A INPUT -i {device} -p udp --dport 3780 -j ACCEPT\n"), flags)
    assert error == ""
    assert f"{device} is the link sync1" in said
    assert "3780" not in written()


def test_the_rules_of_an_alias_stay_without_effect():
    said, error = run(f"{whole(KNOWN)}-A FORWARD -i eth0:1 -j ACCEPT\n")
    assert (error, "accept" in written().partition("# Through it")[2]) == ("", False)
    assert "eth0:1 is gone (an alias" in said


def test_an_address_that_may_have_been_the_router_s_is_asked_for():
    text = whole("-A INPUT -d 2001:db8:1::77 -m state --state NEW -j DROP\n")
    said, error = run(text)
    assert "--address 2001:db8:1::77=lan" in said
    assert "may allow more" in error
    assert run(text, "--force --address 2001:db8:1::77=lan")[1] == ""
    assert "2001:db8:1::fe" in written()


def test_ipsets_become_lists():
    text = f"{whole(KNOWN)}-A FORWARD -m set ! --match-set Bad_Nets src -j ACCEPT\n"
    assert "may allow more" in run(text)[1]
    assert "bad-nets: {live: true}" in written()
    networks = [f"10.{n}.0.0/24" for n in range(50)]
    Path("sets").write_text("\nadd Bad_Nets ".join(["create Bad_Nets hash:net", *networks]))
    assert run(text, "sets --force")[1] == ""
    assert "except_source: bad-nets" in written()
    assert Path("policy-bad-nets.txt").read_text().split() == networks


def test_includes_are_found_in_a_copy_of_etc_and_offload_goes():
    Path("old.d").mkdir()
    Path("old.d/web.nft").write_text("iif eth1 tcp dport 80 oifgroup vmap { 2 : accept }\n")
    said, error = run(
        "table inet f {\nflowtable fast { hook ingress priority 0; devices = { eth0, eth1 }; }\n"
        "chain c {\ntype filter hook forward priority 0; policy drop;\n"
        'ct state established flow add @fast accept\ninclude "/etc/old.d/*.nft"\n}\n}\n',
        f"{DEVICES} --device group:2=wan",
    )
    assert (error, "no flow offload" in said) == ("", True)
    assert "{from: lan, to: wan, services: http, action: accept}" in written()


def test_each_group_masquerades_as_its_own_vip():
    second = "  b: {index: 2, vrid: 2, order: [gw2, gw1], vips: {wan: [198.51.100.253]}}\n"
    cluster = (LAB / "cluster.yaml").read_text() + second + "devices: {dial: {device: ppp*}}\n"
    Path("cluster.yaml").write_text(cluster)
    text = "*nat\n-A POSTROUTING ! -o lan0 ! -o ppp+ -j MASQUERADE\nCOMMIT\n"
    assert run(text + OPEN_FILTER, "--config cluster.yaml")[1] == ""
    found = re.findall(r"== (\w+) snat ip to (.*)", Path("policy.nft").read_text())
    assert found == [("0x10000000", "198.51.100.254"), ("0x20000000", "198.51.100.253")]


@pytest.mark.parametrize(("flag", "outcome"), [("", "left out"), ("--nft", "nft")])
def test_a_rule_that_only_counts_is_not_lost_in_silence(flag, outcome):
    said, error = run(f"-A FORWARD -s 192.0.2.10\n{whole(KNOWN)}", f"--json {flag}")
    assert [row["outcome"] for row in json.loads(said) if row["line"] == 1] == [outcome]
    assert error == ""


def test_empty_chains_are_not_kept():
    chains = "".join(f"-N {name}\n" for name in ("OUTER", "INNER", "END"))
    rules = ["OUTER -j INNER", "PREROUTING -j OUTER", "PREROUTING -p udp -g END"]
    rules += ["PREROUTING -j TTL --ttl-set 9"]
    assert run(f"*mangle\n{chains}-A " + "\n-A ".join(rules) + f"\nCOMMIT\n{OPEN_FILTER}")[1] == ""
    names = re.findall(r"(\w+) mangle_(\w+)", Path("policy.nft").read_text())
    assert sorted(names) == [("chain", "END"), ("chain", "PREROUTING"), ("goto", "END")]


@pytest.mark.parametrize(("mark", "is_told"), [("0x0/0xff", False), ("0", False), ("0x10", True)])
def test_only_a_mark_that_is_set_may_be_for_routes(mark, is_told):
    said, _ = run(f"*mangle\n-A FORWARD -j MARK --set-xmark {mark}\nCOMMIT\n")
    assert ("`ip rule`" in said) == is_told


def test_a_live_list_is_not_the_set_of_the_nft_file():
    Path("sets").write_text("create guests hash:ip\n")
    said, _ = run("-P FORWARD DROP\n-A FORWARD -m set --match-set guests src -j ACCEPT\n", "sets")
    assert "fill it with `hafwctl set add guests`" in said
    assert re.search("set guests_ of the nft file .* `hafwctl set` does not reach it", said)


@pytest.mark.parametrize(("target", "is_whole"), [("LOG", False), ("DROP", True)])
def test_only_a_set_that_limits_logs_may_become_two(target, is_whole):
    limit = "-m hashlimit --hashlimit 1/sec --hashlimit-mode srcip --hashlimit-name a"
    rules = [f"-i eth0 {limit} -j {target}", "-i eth0 -j DROP", "-i eth1 -j ACCEPT"]
    said, error = run(whole("".join(f"-A FORWARD {rule}\n" for rule in rules)))
    assert (error, "policy.yaml accepts all" in said) == ("", is_whole)


def test_nothing_is_replaced_unasked():
    Path("policy.yaml").write_text("mine")
    assert "--force replaces it" in run(KNOWN)[1]
    assert "is the original" in run(KNOWN, "--force --output old")[1]
    assert (written(), Path("old").read_text()) == ("mine", KNOWN)


@pytest.mark.parametrize(
    ("text", "flags", "words"),
    [
        (None, "", "cannot be read"),
        ("", "", "has no chain"),
        (bytes(range(256)), "", "is not a ruleset"),
        ("#!/bin/sh\niptables -A INPUT -j DROP\n", "", "For a script"),
        ("*filter\n-A INPUT -j DROP\n", "", "old:1: this table has no COMMIT"),
        ("*filter\n:INPUT DROP\nCOMMIT\n" * 2, "", "old:4: this table appears twice"),
        ("-A INPUT -j DROP # why\n", "", "# is not an option"),
        ("-A INPUT -p tcp --dport 70000\n", "", "'70000' is not a valid port"),
        ("-A INPUT --dport 22\n", "", "ports need -p"),
        ("-A INPUT -s host.example\n", "", "is not a valid IPv4 address"),
        ("-A IMPUT -j DROP\n", "", "no chain IMPUT"),
        ("-N A\n-A INPUT -j A\n-A A -j A\n", "", "in a loop"),
        ("-A INPUT -i eth7 -j DROP\n", "", "--device eth7=NAME"),
        ("-A INPUT -i eth+ -j DROP\n", "--device eth0=wan", "--device eth+=NAME"),
        (KNOWN, "--device eth0=wam", "write lan, wan, sync0, sync1 or none"),
        (KNOWN, "--device eth0", "OLD=NEW"),
        (KNOWN, "--address 192.0.2.7=2001:db8::1", "of the same family"),
        ("table ip t {\nchain c {\ntcp dprot 1\n}\n}\n", "", "old:3: nft refuses this"),
        ("table ip t {\nchain c {\nxt match recent\n}\n}\n", "", "`iptables-save`"),
        ("table ip t {\nchain c {\n\ttcp dport { ssh, htp }\n}\n}\n", "", "(at `htp`)"),
        ('include "s/*"\ntable ip t {\nchain c {\nip saddr @s\n}\n}\n', "", "include at old:1"),
        ("*nat\n-A OUTPUT -j DNAT --to 192.0:80\nCOMMIT\n", "", "old:2: cannot parse this"),
        ('include "old"\n', "", "includes itself"),
        ('include "gone.nft"\n', "", "there is no gone.nft"),
    ],
)
def test_what_cannot_be_read_is_refused(text, flags, words):
    assert words in run(text, flags)[1]
    assert not Path("policy.yaml").exists()


@pytest.mark.parametrize(
    ("file", "line"),
    [
        ("hosts", "loc eth1:192.0.2.0/25"),
        ("params", ". ./more"),
        ("policy", "loc net CONTINUE"),
        ("rules", "ACCEPT fw net tcp 80 - - - proxy"),
        ("rules", "ACCEPT loc:$UNKNOWN net"),
        ("rules", "Unknown(ACCEPT) loc net"),
        ("rules", "?if $SOMETHING"),
        ("zones", "guest:loc ipv4"),
    ],
)
def test_shorewall_that_is_not_simple_is_sent_to_iptables_save(file, line):
    shutil.copytree(RULESETS / "shorewall", "old")
    Path("old", file).write_text(line)
    assert re.match(rf"old/{file}:1: .*iptables-save", run(None)[1])


def test_shorewall_s_icmp_action_and_a_device_of_a_pattern():
    shutil.copytree(RULESETS / "shorewall", "old")
    Path("old/interfaces").write_text("net ppp+\nloc eth1\n")
    Path("old/rules").write_text("AllowICMPs all all\nAllowICMPs(ACCEPT) net $FW\n")
    Path("old/snat").write_text("MASQUERADE - ppp0\n")
    assert run(None, "--device ppp0=wan --device eth1=lan")[1] == ""
    assert "masquerade:\n    - {from: any, to: wan}" in written()
    Path("old/snat").write_text("MASQUERADE - eth0\n")
    assert "MASQUERADE via eth0 is not supported" in run(None)[1]
