"""Test the warning about traffic that a policy accepts between the places of different groups."""

import json

import pytest
from ruamel.yaml import YAML

from hafw.config.document import parse_document
from hafw.config.load import load_cluster
from hafw.policy.lint.warnings import policy_warnings
from hafw.policy.reader import validate_policy
from hafw.revisions.validation import check_file
from tests.support.paths import ROOT

ZONES = "zones: {lan: [lan], wan: [wan], dmz: [dmz], spare: [spare], vpn: [vpn]}\n"
SECOND = {"dmz": ["10.0.1.254"], "wan": ["198.51.100.253"]}


def cluster_file(tmp_path, vips=SECOND, **main):
    """Write a cluster whose group main has lan, wan and vpn. No group has the segment spare."""
    cluster = YAML(typ="safe").load(ROOT / "hafw/lab/cluster.yaml")
    for n in (1, 2):
        cluster["nodes"][f"gw{n}"]["segments"] |= {
            "dmz": {"device": "dmz0", "addresses": [f"10.0.1.{n}/24", f"2001:db8:3::{n}/64"]},
            "spare": {"device": "spare0", "addresses": [f"10.0.2.{n}/24"]},
        }
    cluster["devices"] = {"vpn": {"device": "wg0", "group": "main"}}
    cluster["groups"]["main"] |= main
    cluster["groups"]["second"] = {"index": 2, "vrid": 2, "order": ["gw2", "gw1"], "vips": vips}
    file = tmp_path / "cluster.yaml"
    file.write_text(json.dumps(cluster))
    return file


def warned(file, text):
    cluster = load_cluster(file)
    return policy_warnings(validate_policy(parse_document("p", ZONES + text), cluster), cluster)


def rules(*entries):
    full = (keys if "action" in keys else f"{keys}, action: accept" for keys in entries)
    return "rules:\n" + "".join(f"- {{{keys}}}\n" for keys in full)


@pytest.mark.parametrize(
    ("text", "paths"),
    [
        (rules("from: lan, to: dmz", "from: dmz, to: [wan, lan]"), ["rules.0", "rules.1"]),
        (rules("from: vpn, to: dmz"), ["rules.0"]),
        (rules("from: lan"), ["rules.0"]),
        (rules("services: ping"), ["rules.0"]),
        (rules("from: lan, destination: '2001:db8:3::9'"), ["rules.0"]),
        (rules("from: lan, destination: 10.0.0.0/8"), ["rules.0"]),
        (rules("from: lan, to: dmz, services: ssh, action: drop", "from: lan"), ["rules.1"]),
        (rules("from: lan, to: dmz, action: continue", "from: lan"), ["rules.1"]),
        (rules("from: dmz, to: lan, action: drop", "from: lan"), ["rules.1"]),
        ("nat: {dnat: [{on: lan, ports: 80, to: 10.0.1.9}]}", ["nat.dnat.0"]),
        (rules("from: [lan, dmz], to: wan", "from: wan, to: [lan, dmz]"), []),
        (rules("from: lan, to: [spare, vpn, self]", "from: self, to: dmz"), []),
        (rules("from: lan, to: dmz, action: reject", "from: lan"), []),
        (rules("from: lan, destination: 198.51.100.0/25"), []),
        (rules("source: 198.51.100.9, to: dmz"), []),
        ("nat: {dnat: [{on: wan, ports: 80, to: 10.0.1.9}]}", []),
        ("nat: {dnat: [{on: lan, ports: 80, to: 10.0.1.254}]}", []),
    ],
)
def test_only_accepted_traffic_without_a_common_group_is_warned_of(tmp_path, text, paths):
    assert [line.split(":")[0] for line in warned(cluster_file(tmp_path), text)] == paths


def test_a_group_on_both_segments_ends_the_warning(tmp_path):
    text = rules("from: lan, to: dmz")
    assert warned(cluster_file(tmp_path, SECOND | {"lan": ["192.0.2.253"]}), text) == []
    assert warned(cluster_file(tmp_path, own_next_hop=["dmz"]), text) == []


def test_check_names_places_and_groups_and_still_accepts_the_files(tmp_path):
    (tmp_path / "policy.yaml").write_text(ZONES + rules("from: lan, to: dmz"))
    report = check_file(tmp_path / "policy.yaml", cluster_file(tmp_path))
    assert not report.problems
    [warning] = [line for line in report.warnings if "rules.0" in line]
    assert all(name in warning for name in ("lan", "dmz", "main", "second"))
