"""Test that the files of install.md are valid, also with the additions that other pages show."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from hafw.revisions.validation import check_file

FOLDER = Path(__file__).resolve().parents[3] / "docs/operating"


def examples(page):
    blocks = re.findall(
        r"^( *)```yaml\n(.*?)^ *```", (FOLDER / page).read_text(), re.MULTILINE | re.DOTALL
    )
    # Blocks that start with a file's name build on the lab (test_provider_networks.py).
    return [YAML(typ="safe").load(text) for _, text in blocks if not text.startswith("# ")]


CLUSTER, POLICY = examples("install.md")
ADDED = examples("../reference/network.md")


def merged(whole, part):
    if not isinstance(whole, dict):
        return part
    return {**whole, **{key: merged(whole.get(key), value) for key, value in part.items()}}


def check(folder, cluster, policy):
    files = {"cluster.yaml": cluster, "policy.yaml": policy}
    for name, content in files.items():
        with (folder / name).open("w") as file:
            YAML(typ="safe").dump(content, file)
    return [check_file(folder / name) for name in files]


def test_the_files_of_the_install_page_pass_without_a_word(tmp_path):
    for report in check(tmp_path, CLUSTER, POLICY):
        assert (report.problems, report.warnings, report.notes) == ([], [], []), report.file


def test_ssh_left_out_of_them_is_noted(tmp_path):
    del (policy := dict(POLICY))["ssh_from"]
    assert any("ssh" in note for note in check(tmp_path, CLUSTER, policy)[1].notes)


@pytest.mark.parametrize("added", ADDED, ids=lambda added: "+".join(added))
def test_what_the_network_page_adds_to_them_is_right(added, tmp_path):
    cluster, policy = CLUSTER, POLICY
    if "zones" in added:  # This example uses the device that the previous one declares.
        before = ADDED[ADDED.index(added) - 1]
        cluster, policy = merged(cluster, before), merged(policy, added)
    elif "links" in added.get("nodes", {}).get(
        "gw1", {}
    ):  # This example replaces the nodes' links.
        nodes = {name: {**node, **added["nodes"][name]} for name, node in cluster["nodes"].items()}
        cluster = {**cluster, "nodes": nodes}
    else:
        cluster = merged(cluster, added)
    for report in check(tmp_path, cluster, policy):
        assert report.problems == [], report.file


def test_each_step_of_adding_a_vlan_leaves_valid_files(tmp_path):
    blocks = re.findall(r"(?ms)^```yaml\n(.*?)^```", (FOLDER / "vlan.md").read_text())
    entry, rules, with_addresses = map(YAML(typ="safe").load, blocks)
    for vlans, policy in ((entry, POLICY), (with_addresses, merged(POLICY, rules))):
        for report in check(tmp_path, merged(CLUSTER, vlans), policy):
            assert report.problems == [], report.file
    assert check(tmp_path, CLUSTER, merged(POLICY, rules))[1].problems, "the order matters"


@pytest.mark.parametrize("page", ["dhcp-dns.md", "vpn.md", "ipsec.md"])
def test_each_step_of_a_guide_to_services_leaves_valid_files(page, tmp_path):
    text = (FOLDER / page).read_text()
    assert not re.search(r"hv\d", text), "setup chooses the VRID"
    files = {"cluster.yaml": CLUSTER, "policy.yaml": POLICY}
    blocks = re.findall(r"(?ms)^```yaml\n# (\S+)\n(.*?)^```", text)
    assert {name for name, _ in blocks} == set(files)
    for name, block in blocks:
        files[name] = merged(files[name], YAML(typ="safe").load(block))
        for report in check(tmp_path, *files.values()):
            assert report.problems == [], report.file


def test_there_are_such_examples():
    assert len(ADDED) == 6
