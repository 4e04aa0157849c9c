"""Test that log points name each refusal, and change nothing else in a ruleset."""

import copy
import random
from contextlib import suppress

import pytest

from hafw.base.flow import HELD_LOG_GROUP
from hafw.config.document import parse_document
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.compiler.expressions import LOG_PREFIX_BYTES_MAX
from hafw.policy.compiler.log_points import GROUP, LogPoint, parse_prefix, with_log_points
from hafw.policy.reader import validate_policy
from tests.support.node_facts import CONFIG


def compiled(text):
    document = parse_document("policy.yaml", "zones: {lan: [lan], wan: [wan]}\n" + text)
    return compile_policy(validate_policy(document, CONFIG), CONFIG, "gw1")


def added(document, kind):
    return [one for command in document["nftables"] if (one := command.get("add", {}).get(kind))]


def is_point(statement):
    return statement.get("log", {}).get("group") in (GROUP, HELD_LOG_GROUP)


def is_read(statement):
    return statement.get("log", {}).get("group") == GROUP


def prefixes(document):
    rules = added(with_log_points(document), "rule")
    return [part["log"]["prefix"] for rule in rules for part in rule["expr"] if is_read(part)]


RULES = """
log_refused: true
rules:
- {services: telnet, action: drop, comment: "costs $5: a lot"}
- {services: ssh, action: reject, log: true}
- {services: dns, action: accept, log: {group: 2}, limit_per_source: 5/minute}
- {services: http, action: continue, log: true}
- {services: https, action: accept}
"""


def test_each_refusal_and_each_logging_rule_has_a_point():
    points = set(map(parse_prefix, prefixes(compiled(RULES))))
    assert {point[:3] for point in points if point.rule.startswith("rules")} == {
        ("drop", "rules.0", "costs $5: a lot"),
        ("reject", "rules.1", ""),
        ("drop", "rules.1", ""),  # A packet to a VIP is not rejected.
        ("drop", "rules.2", ""),
        ("log", "rules.2", ""),
        ("log", "rules.3", ""),
    }
    built_in = ("forward_refused", "input_refused", "vip_refused", "spoofed", "blocked", "invalid")
    assert points >= {LogPoint("drop", name) for name in built_in}


def test_nothing_else_changes_and_no_point_precedes_a_match():
    document = compiled(RULES)
    before = copy.deepcopy(document)
    result = copy.deepcopy(with_log_points(document))
    for rule in added(result, "rule"):
        for at, part in enumerate(rule["expr"]):
            if is_point(part):
                rest = {key for later in rule["expr"][at + 1 :] for key in later}
                assert rest in (set(), {"drop"}, {"reject"}, {"limit", "log"}, {"log", "drop"})
        rule["expr"] = [part for part in rule["expr"] if not is_point(part)]
    assert result == document == before


def test_a_prefix_fits_the_kernel_and_has_no_variable():
    found = prefixes(compiled(f"rules: [{{action: drop, comment: {'$é' * 50}}}]"))
    assert all(len(one.encode()) <= LOG_PREFIX_BYTES_MAX and "$" not in one for one in found)


@pytest.mark.parametrize(
    ("source", "packet", "key"),
    [
        ("10.0.{}.0/24", "10.0.3.77", "0a000300"),
        ("10.0.0.{}", "10.0.0.3", "0a000003"),
        ("2001:db8:{}::/48", "2001:db8:3::9", "20010db80003" + "00" * 10),
    ],
)
def test_the_elements_of_a_map_share_a_point_that_gives_their_key(source, packet, key):
    actions = ("drop", "reject", "accept")
    rule = '- {{source: "{}", services: ssh, action: {}}}\n'.format
    document = compiled(
        "rules:\n" + "".join(rule(source.format(n), actions[n % 3]) for n in range(30))
    )
    points = [point for point in map(parse_prefix, prefixes(document)) if point.key_fields]
    assert [(one.action, one.rule) for one in points] == [(a, "rules_map_0") for a in actions[:2]]
    assert points[0].map_key(packet, packet, 22).hex() == key + "00160000"
    result = with_log_points(document)
    ends = {rule["chain"]: rule["expr"][-1] for rule in added(result, "rule")}
    [before], [after] = added(document, "map"), added(result, "map")
    for (element, verdict), (same, detour) in zip(before["elem"], after["elem"], strict=True):
        assert element == same
        assert verdict == detour or verdict == ends[detour["goto"]["target"]]


def test_any_prefix_is_parsed():
    draw = random.Random(1)
    words = ["drop", "log", " ", "rules.1", ":", " saddr/", " dport", "24", "999", "\n", "é"]
    for _ in range(3000):
        point = parse_prefix("".join(draw.choices(words, k=draw.randrange(8))))
        assert point.action in ("drop", "reject", "log")
        with suppress(ValueError):
            point.map_key("192.0.2.1", "2001:db8::1", 1)
