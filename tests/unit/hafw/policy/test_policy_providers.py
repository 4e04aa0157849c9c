"""Test the checks, the hash and the changing sets of a policy for a site with `providers`."""

import asyncio
import json
import re
from ipaddress import IPv6Address, IPv6Network, ip_interface

import pytest
from ruamel.yaml import YAML

from hafw.base.paths import NodePaths
from hafw.config.load import load_cluster
from hafw.features.providers import line_sets
from hafw.features.uplinks.line_state import LineState
from hafw.policy.sets.line_addresses import LineAddresses, is_line_set, set_elements
from hafw.policy.sets.line_sets import saved_lines
from hafw.revisions.validation import check_without_tests
from tests.support.booted_lab import added
from tests.support.paths import ROOT
from tests.support.provider_site import CABLE, CLUSTER, FIXED_CLUSTER

ZONES = "zones: {lan: [lan], guest: [guest], wan: [cable, dsl]}\nuplinks: {cable: {}, dsl: {}}\n"
PLAIN = ZONES + "rules: [{from: lan, to: wan, action: accept}]\n"


def check(directory, policy, cluster=CLUSTER):
    (directory / "cluster.yaml").write_text(cluster)
    (directory / "policy.yaml").write_text(policy)
    return check_without_tests(directory / "cluster.yaml")


@pytest.mark.parametrize("way", ["wan", "any"])
def test_a_plain_site_has_no_remarks_and_its_summary_names_the_providers(tmp_path, way):
    report = check(tmp_path, PLAIN + f"nat: {{masquerade: [{{from: lan, to: {way}}}]}}")
    assert report.ok, report.lines
    assert not report.also.warnings
    assert not [note for note in report.also.notes if "wan" in note or "modem" in note]
    assert {"provider cable", "provider dsl"} <= dict(report.facts).keys()
    assert "devices" not in dict(report.facts)


def test_the_guide_to_a_second_provider_leaves_a_policy_without_a_warning(tmp_path):
    load = YAML(typ="safe").load
    one_line = "".join(line for line in CLUSTER.splitlines(True) if "modem" not in line)
    policy = "zones: {lan: [lan], wan: [cable]}\nnat: {masquerade: [{from: lan, to: wan}]}"
    files = {"cluster": load(one_line), "policy": load(policy)}
    page = (ROOT / "docs/operating/second-provider.md").read_text()
    for name, block in re.findall(r"(?s)```yaml\n *# (\w+).yaml\n(.*?)```", page):
        files[name] = added(files[name], load(block))
    assert files["cluster"]["providers"] == load(CLUSTER)["providers"]
    report = check(tmp_path, json.dumps(files["policy"]), json.dumps(files["cluster"]))
    assert report.ok, report.lines
    assert not report.also.warnings


@pytest.mark.parametrize(
    ("policy", "advice"),
    [
        ("zones: {wan: [wan]}", "write cable"),
        ("zones: {lan: [lan]}\nuplinks: {one: {segment: modem}}", "write dsl"),
        (ZONES + "nat: {dnat: [{on: modem, tcp: 80, to: 192.0.2.9}]}", "write dsl"),
        (
            ZONES + "nat: {dnat: [{on: dsl, vip: 203.0.113.5, ports: 80, to: 192.0.2.9}]}",
            "follows the address of dsl",
        ),
        (ZONES + "nat: {dnat: [{on: dsl, ports: 80, to: 'fd00::9'}]}", "no IPv6 VIP"),
        (ZONES + f"nat: {{snat: [{{from: lan, to: guest, address: {CABLE}}}]}}", "the line cable"),
        (ZONES + "addresses: {nas: {segment: dmz, suffix: '::1'}}", "`delegate`"),
        (ZONES + "addresses: {nas: {segment: lan}}", "exactly two keys"),
        (ZONES + "addresses: {nas: {segment: lan, suffix: '1::1'}}", "last 64 bits"),
        (ZONES + "addresses: {nas: {segment: lan, suffix: 10}}", "last 64 bits"),
        (ZONES + "addresses: {blocked: {segment: lan, suffix: '::1'}}", "built-in list"),
    ],
)
def test_an_error_says_what_to_write(tmp_path, policy, advice):
    assert advice in "".join(check(tmp_path, policy, FIXED_CLUSTER).lines)


def test_policies_that_differ_in_a_host_or_in_clamping_have_different_hashes(tmp_path):
    endings = [
        "",
        "clamp_mss: false",
        "addresses: {nas: {segment: lan, suffix: '::1'}}",
        "addresses: {nas: {segment: lan, suffix: '::2'}}",
        "addresses: {nas: {segment: guest, suffix: '::2'}}",
    ]
    hashes = {dict(check(tmp_path, PLAIN + ending).also.facts)["hash"] for ending in endings}
    assert len(hashes) == len(endings)


def test_adjacent_retired_networks_form_one_interval_without_the_current_one(tmp_path):
    check(tmp_path, PLAIN)
    networks = [IPv6Network(f"2001:db8:0:{number}::/64") for number in (1, 2, 3)]
    lines = LineAddresses(networks={"lan": networks[2]}, retired=tuple(networks))
    elements = set_elements("line_retired", lines, load_cluster(tmp_path / "cluster.yaml"), "gw1")
    assert [(str(IPv6Address(key)), is_end) for key, is_end in elements] == [
        ("2001:db8:0:1::", False),
        ("2001:db8:0:3::", True),
    ]
    assert not is_line_set("line_printers")


def test_the_sets_stay_until_the_lines_are_known(tmp_path, monkeypatch):
    check(tmp_path, PLAIN)
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    paths = NodePaths("gw1")
    paths.run.mkdir(parents=True)
    written = []
    monkeypatch.setattr(line_sets, "update_line_sets", lambda lines, *_: written.append(lines))
    states = {}
    component = line_sets.LineSets(load_cluster(tmp_path / "cluster.yaml"), paths, lambda: states)
    asyncio.run(component.reconcile())
    assert not written
    network = IPv6Network("2001:db8::/64")
    states["cable"] = LineState("", addresses=(ip_interface(CABLE),), networks={"lan": network})
    asyncio.run(component.reconcile())
    assert written == [saved_lines(paths)]
    assert written[0].networks == {"lan": network}
