"""Test the key `tests` of policy.yaml with real packets, in the cluster of the reference site."""

import subprocess
import sys
from pathlib import Path

import pytest

from hafw.policy.model import interpreter, space
from hafw.policy.reader import load_policy
from hafw.policy.testing import run
from hafw.revisions.validation import check_file
from hafw.tools.setup.node_files import check_texts
from tests.support.paths import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.early]
CLUSTER = ROOT / "examples/site/cluster.yaml"
HEAD = """\
zones: {lan: [lan], guest: [guest], dmz: [dmz], wan: [wan], vpn: [branch]}
addresses:
  office: [203.0.113.7, "2001:db8:f::7"]
  private: [10.0.0.0/8, 192.0.2.0/24]
  banned: {live: true}
"""
GUESTS = "from: guest, to: lan, expect: refused"
STRANGERS = "from: wan, to: self, tcp: 2222, expect: refused"
OFFICE = "source: office, to: self, tcp: 2222, expect: accepted"
LIMITED = "from: guest, to: lan, limit: 1/hour, action: accept"
FORWARD = "on: wan, ports: 2222, to: 192.0.2.10:22"


@pytest.fixture
def check(tmp_path):
    """Return a function that checks a policy and returns its errors. It ignores warnings."""

    def errors(tests, rules=(), more="", cluster=CLUSTER, head=HEAD):
        text = head + "tests:\n" + "".join(f"  - {{{test}}}\n" for test in tests)
        text += "rules: [" + ", ".join(f"{{{rule}}}" for rule in rules) + "]\n"
        (tmp_path / "policy.yaml").write_text(text + more)
        report = check_file(tmp_path / "policy.yaml", cluster)
        assert report.problems or "tests" in dict(report.facts), report.notes
        return "\n".join(report.lines).replace(f"{tmp_path}/", "")

    return errors


def nat(entry, kind="dnat"):
    return f"nat: {{{kind}: [{{{entry}}}]}}\n"


@pytest.mark.parametrize(
    "rule",
    [
        "from: wan, to: lan, source: office, destination: 192.0.2.10, tcp: 22, action: accept",
        "from: wan, except_source: office, tcp: 2222, action: drop",
        "from: wan, to: self, except_source: office, destination: 198.51.100.254, tcp: 2222, "
        "action: drop",
    ],
    ids=["accept", "drop", "drop-to-self"],
)
def test_a_rule_that_fails_to_limit_a_port_forward_is_refused(check, rule):
    [error] = check([GUESTS, STRANGERS, OFFICE], [rule], nat(FORWARD)).splitlines()
    assert error.startswith("policy.yaml:8: tests.1: expected refused, but tcp ")
    assert "to 198.51.100.254:2222 (wan to self)" in error
    assert "accepted by nat.dnat.0 (policy.yaml:11); refuse this traffic in an" in error


def test_a_limited_port_forward_passes(check):
    tests = [GUESTS, STRANGERS, OFFICE]
    drop = "from: wan, to: lan, except_source: office, tcp: 22, action: drop"
    assert check(tests, [], nat(f"{FORWARD}, source: office")) == ""
    assert check(tests, [drop], nat(FORWARD)) == ""
    assert "tcp 203.0.113.7:" in check([STRANGERS], [drop], nat(FORWARD))
    assert "tests.1" in check(tests, [], nat(f"{FORWARD}, source: 203.0.113.6/31"))
    assert "tests.2: expected accepted" in check(tests)


def test_a_port_forward_of_both_families_must_work_in_both(check):
    forward = 'on: wan, ports: 2222, to: [192.0.2.10, "2001:db8:1::10"], source: '
    assert check([OFFICE], [], nat(forward + "office")) == ""
    mistyped = '[203.0.113.7, "2001:db8:f::8"]'
    assert "[2001:db8:f::7]" in check([OFFICE], [], nat(forward + mistyped))


def test_a_host_is_found_at_its_checksum_neutral_address(check):
    entry = 'on: wan, inside: "2001:db8:1::/64", outside: "2001:db8:99::/64"'
    mapped = nat(f"{entry}, checksum_neutral: true", "nptv6")
    rule = 'from: wan, destination: "2001:db8:1::10", tcp: 22, action: accept'
    closed = 'from: wan, destination: "2001:db8:99::/64", expect: refused'
    opened = 'from: wan, destination: "2001:db8:99:0:ff67::10", tcp: 22, expect: accepted'
    assert "[2001:db8:99:0:ff67::10]:22" in check([closed], [rule], mapped)
    assert check([closed, opened], [rule], mapped) == ""


def test_an_ipv4_exception_that_opens_ipv6_is_refused(check):
    tests = [GUESTS, "from: guest, to: wan, destination: office, expect: accepted"]
    error = check(tests, ["from: guest, except_destination: private, action: accept"])
    assert "2001:db8:1:" in error
    assert "accepted by rules.0 (policy.yaml:9)" in error
    both = 'from: guest, except_destination: [private, "2001:db8:1::/64"], action: accept'
    assert check(tests, [both]) == ""


@pytest.mark.parametrize(
    "hole",
    [
        "source: 10.0.2.77, destination: 192.0.2.9, udp: 631",
        "source: 172.16.0.0/24",
        "destination: 172.16.0.0/24",
        "source_ports: 53, udp: 1024-65535",
        "services: ping",
        "sctp: 9",
        "limit: 1/hour",
        "tcp: 80, synproxy: true",
    ],
)
def test_a_small_hole_among_many_rules_is_found(check, hole):
    rules = [f"source: 10.0.2.{n}, tcp: {1000 + n}, action: drop" for n in range(10, 110)]
    assert "rules.100 " in check(
        [GUESTS], [*rules, f"from: guest, to: lan, {hole}, action: accept"]
    )


def test_limits_and_times_do_not_decide_the_result(check):
    limited = "from: guest, to: lan, limit: 1/hour, action: accept"
    assert check(["from: guest, to: lan, expect: accepted"], [limited]) == ""
    past = "from: guest, to: lan, nft: 'meta time < \"2001-01-01\"', action: accept"
    assert "passes when a limit, a time" in check([GUESTS], [past])


def test_limits_that_a_packet_does_not_meet_leave_its_result_certain(check):
    met = "from: guest, to: lan, tcp: 22, limit: 1/hour, action: drop"
    others = [
        f"from: dmz, to: lan, tcp: {port}, limit: 1/hour, action: drop" for port in range(1, 41)
    ]
    assert check([GUESTS], [met, *others, met.replace("hour", "day")]) == ""


def test_a_narrower_test_is_an_exception_and_an_equal_one_is_not(check):
    rules = ["from: lan, tcp: 25, action: reject", "from: lan, to: [wan, vpn], action: accept"]
    wide = "from: lan, to: [wan, vpn], expect: accepted"
    assert "rejected: by rules.0" in check([wide], rules)
    assert check([wide, "from: lan, to: [wan, vpn], tcp: 25, expect: refused"], rules) == ""
    assert "tests.1" in check([GUESTS, "from: guest, to: lan, expect: accepted"])


def test_a_redirected_packet_counts_where_it_arrives(check):
    redirect = "on: guest, protocol: udp, ports: 53, to: "
    assert check([GUESTS], [], nat(redirect + "10.0.3.53", "redirect")) == ""
    assert "nat.redirect.0" in check([GUESTS], [], nat(redirect + "192.0.2.53", "redirect"))


def test_access_to_a_zone_is_no_access_to_the_gateways(check):
    rules = ["from: lan, to: any, action: accept"]
    assert check(["from: lan, to: self, expect: refused"], rules) == ""
    assert "is dropped" in check(["from: lan, to: self, tcp: 22, expect: accepted"], rules)


def test_rules_that_log_do_not_make_the_result_uncertain(check):
    rules = 10 * ["from: guest, log: true, action: continue"]
    assert check([GUESTS], rules, "log_refused: true\n") == ""


@pytest.mark.parametrize("vrf", ["false", "true"])
def test_a_forged_source_can_be_tested(check, tmp_path, vrf):
    cluster = tmp_path / "cluster.yaml"
    cluster.write_text(f"{CLUSTER.read_text()}vrf: {vrf}\n")
    forged = "from: wan, source: 192.0.2.7, to: dmz, expect: accepted"
    assert "belongs to another segment" in check([forged], ["action: accept"], cluster=cluster)


@pytest.mark.parametrize(
    ("test", "error"),
    [
        ("source: [office, banned]", "banned has no samples"),
        ("source: 10.0.2.7, destination: '2001:db8:1::7'", "has no samples"),
        ("to: self, destination: 192.0.2.7", "has no samples"),
        ("to: dmz, destination: 192.0.2.7", "has no samples"),
        ("from: gust", "did you mean guest?"),
        ("source: ofice", "did you mean office?"),
        ("services: shh", "no service is named shh"),
        ("from: self", "cannot be tested"),
        ("from: []", "tests.0.from"),
    ],
)
def test_a_test_that_checks_nothing_is_an_error(check, test, error):
    found = check([f"{test}, expect: refused"])
    assert found.startswith("policy.yaml:7: tests.0")
    assert error in found


def test_too_many_samples_are_refused(check, monkeypatch):
    monkeypatch.setattr(run, "SAMPLES_MAX", 3)
    assert check([GUESTS]) == ""
    assert "more than 3 samples" in check([GUESTS], [LIMITED])


def without_namespaces(policy):
    hafwctl = Path(sys.executable).with_name("hafwctl")
    command = ["setpriv", "--bounding-set=-sys_admin", hafwctl, "check", policy]
    done = subprocess.run([*command, "--cluster", CLUSTER], capture_output=True, text=True)
    return done.returncode, " ".join((done.stdout + done.stderr).split())


def test_check_needs_no_root_for_a_proof_and_says_what_it_cannot_run(check, tmp_path):
    policy = tmp_path / "policy.yaml"
    assert check([GUESTS, OFFICE])
    code, output = without_namespaces(policy)
    assert code
    assert "tests.1: expected accepted, but tcp 203.0.113.7:49152" in output
    assert check([GUESTS], [LIMITED])
    code, output = without_namespaces(policy)
    assert not code
    assert "NOT run: tests.0 cannot be proven, because of rules.0" in output
    assert "the tests were NOT run" in check_file(policy).notes[-1]


@pytest.mark.parametrize(
    ("rules", "shown"),
    [
        (["nft: 'tcp dport 4711', action: accept"], ":4711 "),
        (["nft: 'ip ttl 200', action: accept"], "with TTL 201"),  # Routing decreases it.
        (["nft: 'ether saddr 02:00:5e:10:00:0b', action: accept"], "at 02:00:5e:10:00:0b"),
        (
            [f"tcp: {port}, action: drop" for port in range(4600, 4800) if port != 4711]
            + ["tcp: 4600-4799, action: accept"],
            ":4711 ",
        ),
    ],
    ids=["port", "ttl", "mac", "between-rules"],
)
def test_a_hole_that_no_sample_would_hit_is_found(check, rules, shown):
    assert shown in check([GUESTS], rules)


def test_a_test_that_cannot_be_proven_says_so(check, tmp_path):
    assert check([GUESTS], ["from: guest, to: lan, source: banned, action: accept"]) == ""
    report = check_file(tmp_path / "policy.yaml", CLUSTER)
    assert dict(report.facts)["tests"].startswith("0 proven, 1 passed with")
    assert any("tests.0 cannot be proven, because of rules.0" in note for note in report.notes)


def test_a_policy_beyond_the_budget_is_tried_with_samples(check, tmp_path, monkeypatch):
    monkeypatch.setattr(space, "NODES_MAX", 2000)
    assert "accepted by rules.0" in check([GUESTS], ["tcp: 22, action: accept"])
    assert check([GUESTS]) == ""
    assert "too large" in str(check_file(tmp_path / "policy.yaml", CLUSTER).notes)


def test_a_false_example_of_the_model_refuses_nothing(check, tmp_path, monkeypatch):
    monkeypatch.setattr(interpreter.Run, "_hook", lambda self, hook, packets: packets)
    assert check([GUESTS]) == ""
    assert "report this bug" in str(check_file(tmp_path / "policy.yaml", CLUSTER).notes)


def test_a_restore_ignores_failing_tests(check, tmp_path):
    assert check([OFFICE])
    policy = (tmp_path / "policy.yaml").read_text()
    assert check_texts(CLUSTER.read_text(), policy, is_installed=True).ok


def test_a_policy_without_tests_keeps_the_form_that_is_hashed():
    assert "tests" not in load_policy(ROOT / "hafw/lab/policy.yaml").model_dump()


@pytest.mark.parametrize("example", ["site", "aws"])
def test_the_examples_pass_their_tests(example):
    report = check_file(ROOT / "examples" / example / "policy.yaml")
    assert report.lines == []
    assert dict(report.facts)["tests"].endswith(" proven"), report.notes


def test_a_tunnel_does_not_stand_in_for_the_uplink(check):
    rules = ["from: vpn, to: self, action: accept"]
    error = check([OFFICE], rules)
    assert "(wan to self)" in error
    assert "name its zone in `from`" in error
    assert check([f"from: vpn, {OFFICE}"], rules) == ""
    head = HEAD.replace("[wan], vpn: [branch]", "[wan, branch]")
    forward = "on: branch, vip: 198.51.100.254, ports: 2222, to: 192.0.2.10"
    assert check([OFFICE], [], nat(forward), head=head) == ""


def test_blocked_senders_are_samples_only_if_named(check):
    head = HEAD + '  blocked: [203.0.113.7, "2001:db8:f::7", 10.0.0.0/8]\n'
    rules = ["source: blocked, action: drop", "action: accept"]
    senders = ["source: 203.0.113.0/24", "source: '2001:db8:f::/48'", "source: office"]
    tests = [f"{sender}, to: lan, expect: accepted" for sender in [*senders, "from: guest"]]
    named, segment = check(tests, rules, head=head).splitlines()
    assert "tests.2: expected accepted" in named
    assert "(guest to lan) is dropped: by rules.0" in segment


@pytest.mark.parametrize(
    ("inside", "outside", "shown"),
    [
        ("192.0.2.70", "198.51.100.254", "192.0.2.70:443"),
        ("2001:db8:1::70", "2001:db8:2::254", "[2001:db8:1::70]:443"),
    ],
)
def test_a_failure_explains_the_translation(check, inside, outside, shown):
    test = f"destination: '{outside}', tcp: 443, expect: accepted"
    netmap = nat(f"on: wan, inside: '{inside}', outside: '{outside}'", "netmap")
    wan, dmz = check([f"from: wan, {test}", f"from: dmz, {test}"], [], netmap).splitlines()
    assert f"is translated to {shown} (wan to lan) and is dropped" in wan
    assert "give nat.netmap.0 `on: [wan, dmz]`" in dmz


@pytest.mark.parametrize("word", ["drop", "reject", "deny"])
def test_a_synonym_of_refused_gets_a_suggestion(check, word):
    assert "did you mean refused?" in check([f"expect: {word}"])


@pytest.mark.parametrize(
    "condition",
    [
        'meta hour "08:00"-"17:00"',
        'meta hour != "08:00"-"17:00"',
        'meta hour "22:00"-"06:00"',
        'meta hour { "08:00"-"12:00", "13:00"-"17:00" }',
        'meta day 1-5 meta hour > "08:00" meta hour < "17:00"',
        'meta day { "Saturday", "Sunday" }',
        'meta time "2001-01-01"-"2002-01-01"',
        "meta length 1000-1200",
        "numgen random mod 10 0-5",
    ],
)
@pytest.mark.gate("policy")
def test_both_sides_of_a_range_are_tried(check, condition):
    tests = [GUESTS, "from: guest, to: lan, expect: accepted"]
    for rules in (
        [f"nft: '{condition}', action: accept"],
        [f"nft: '{condition}', action: drop", "action: accept"],
    ):
        [error] = check(tests, rules).splitlines()
        assert "tests.0: expected refused" in error


def test_all_rules_see_the_same_time(check):
    tests = [GUESTS, "from: guest, to: lan, expect: accepted"]
    rules = [
        """nft: 'meta hour "08:00"-"17:00"', action: drop""",
        """nft: 'meta hour "09:00"-"12:00"', action: accept""",
    ]
    [error] = check(tests, rules).splitlines()
    assert "tests.1: expected accepted" in error


@pytest.mark.parametrize(
    ("kind", "number", "to"), [("timestamp-request", 13, "lan"), ("redirect", 5, "self")]
)
def test_an_icmp_type_that_the_policy_mentions_is_tried(check, kind, number, to):
    rule = f"from: guest, to: {to}, services: odd, action: accept"
    services = f"services: {{odd: {{icmp: {kind}}}}}\n"
    test = f"from: guest, to: {to}, expect: refused"
    assert f"icmp type {number} " in check([test], [rule], services)


def test_a_failure_names_no_zone_for_an_address_that_nat_takes(check):
    netmap = nat("on: wan, inside: 10.0.3.6, outside: 198.18.9.6", "netmap")
    test = "from: wan, destination: 198.18.9.6, tcp: 25, expect: refused"
    error = check([test], ["from: wan, to: dmz, action: accept"], netmap)
    assert "to 198.18.9.6:25 (from wan) is forwarded" in error


@pytest.mark.parametrize(
    ("active", "backup"), [("192.0.2.1", "192.0.2.2"), ("2001:db8:1::1", "2001:db8:1::2")]
)
def test_a_packet_for_the_backup_must_pass_there_too(check, active, backup):
    tests = [
        f"from: dmz, destination: '{backup}', udp: 161, expect: accepted",
        f"from: dmz, destination: '{active}', udp: 161, expect: accepted",
        f"from: dmz, destination: '{backup}', services: [ssh, ping], expect: accepted",
        f"from: lan, destination: '{backup}', udp: 161, expect: accepted",
    ]
    [error] = check(tests, ["from: [lan, dmz], to: self, action: accept"]).splitlines()
    assert "tests.0: expected accepted" in error
    assert "forwarded to gw2 as a BACKUP, where it is dropped: its source belongs to" in error


@pytest.mark.parametrize("hole", ["to: dmz", "to: self", "to: lan, destination: 10.0.0.0/24"])
def test_everything_behind_a_mapped_prefix_is_tried(check, hole):
    netmap = nat("on: wan, inside: 10.0.0.0/16, outside: 198.19.0.0/16", "netmap")
    test = "from: wan, destination: 198.19.0.0/16, expect: refused"
    assert "accepted by rules.0" in check([test], [f"from: wan, {hole}, action: accept"], netmap)


UPLINKS = """\
zones: {guest: [guest], fibre: [wan], cable: [wan2]}
uplinks:
  fibre: {segment: wan, via: [198.51.100.100, "2001:db8:2::100"]}
  cable: {segment: wan2, via: [198.18.3.100, "2001:db8:3::100"]}
"""


@pytest.mark.parametrize(
    ("marks", "allowed", "hint"),
    [
        ("{uplink: fibre}", "cable", "`marks` sends it to wan"),
        ("{uplink: {fibre: 1, cable: 9}}", "cable", "`marks` sends it to wan"),
        ("{source: 0.0.0.0/0, uplink: cable}", "cable", "the default route may lead to wan"),
        ("{uplink: {fibre: 0, cable: 1}}", "cable", None),
        ("{uplink: {fibre: 1, cable: 0}}", "[fibre, cable]", None),
    ],
)
def test_an_accepted_packet_must_pass_on_the_uplink_that_it_takes(check, marks, allowed, hint):
    tests = [
        "from: guest, to: cable, services: https, expect: accepted",
        "from: guest, destination: [203.0.113.7, '2001:db8:f::7'], tcp: 80, expect: accepted",
    ]
    rules = [f"from: guest, to: {allowed}, action: accept"]
    errors = check(tests, rules, f"marks: [{marks}]\n", head=UPLINKS).splitlines()
    assert len(errors) == (2 if hint else 0)
    for error in errors:
        assert "(guest to wan) is dropped" in error
        assert hint in error
