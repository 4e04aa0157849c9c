"""Test how `hafwctl check` recognizes a file's kind and reports its errors and warnings."""

import json
import os
import shutil

import pytest
from click.testing import CliRunner

from hafw.cli.main import cli
from hafw.config.document import read_document
from hafw.revisions.validation import check_file
from tests.support.paths import ROOT

LAB = ROOT / "hafw/lab"


@pytest.fixture
def lab(tmp_path):
    for name in ("cluster.yaml", "policy.yaml"):
        shutil.copy(LAB / name, tmp_path)
    return tmp_path


def test_the_lab_cluster_and_its_policy_are_right(lab):
    report = check_file(lab / "cluster.yaml")
    assert (report.ok, report.kind, report.lines) == (True, "cluster", [])
    assert (
        "voters at the first start",
        "3, majority 2, hash 16599b2484efdbd9 (later: hafwctl cluster members)",
    ) in report.facts
    assert report.also is not None
    assert report.also.kind == "policy"
    assert dict(report.also.facts)["compiled for gw1"].endswith(" nft rules")


def test_check_names_the_quorum_that_older_keys_select(tmp_path):
    cluster = read_document(LAB / "cluster.yaml").value
    lease = {**cluster.get("lease", {}), "two_node_fallback": True, "lone_takeover": True}
    file = tmp_path / "cluster.yaml"
    file.write_text(json.dumps({**cluster, "quorum": "majority", "lease": lease}))
    report = check_file(file)
    assert ("quorum", "take-over") in report.facts
    assert any("lease.lone_takeover" in warning for warning in report.warnings)


def test_a_policy_is_checked_against_the_cluster_beside_it(lab):
    policy = lab / "policy.yaml"
    policy.write_text(policy.read_text().replace("lan: [lan]", "lan: [lam]"))
    report = check_file(policy)
    assert report.lines == [f"{policy}:3: zones.lan: no segment is named lam; did you mean lan?"]
    assert check_file(lab / "cluster.yaml").lines == report.lines
    (lab / "cluster.yaml").unlink()
    alone = check_file(policy)
    assert alone.ok
    assert f"no {lab / 'cluster.yaml'}: segments and VIPs were not checked" in alone.notes


def test_a_policy_beside_a_broken_cluster(lab):
    (lab / "cluster.yaml").write_text("name: X\n")
    report = check_file(lab / "policy.yaml")
    assert report.ok
    assert "has 3 problems" in report.notes[0]


@pytest.mark.parametrize(
    ("text", "said"),
    [(None, "cluster.yaml"), ("name: X\n", "cluster.yaml:1: name: "), (": [", "cluster.yaml")],
)
def test_a_cluster_file_that_is_named_must_be_there_and_right(lab, text, said):
    named = lab / "cluster.yaml"
    named.unlink()
    if text is not None:
        named.write_text(text)
    assert check_file(lab / "policy.yaml").ok, "not named: a note is enough"
    report = check_file(lab / "policy.yaml", named)
    assert not report.ok
    assert all(str(named) in line for line in report.lines), report.lines
    assert said in report.lines[0]
    result = CliRunner().invoke(cli, ["check", str(lab / "policy.yaml"), "--cluster", str(named)])
    assert result.exit_code == 1
    assert "fine" not in result.stdout


@pytest.mark.parametrize(
    ("text", "kind", "said"),
    [
        ("", "unknown", "is empty"),
        ("foo: 1\n", "unknown", "is neither a cluster nor a policy"),
        ("nodes: {}\n", "cluster", "name: is required"),
        ("rules: [{}]\n", "policy", "zones: is required"),
    ],
)
def test_what_is_wrong_is_a_report_not_an_exception(tmp_path, text, kind, said):
    file = tmp_path / "x.yaml"
    file.write_text(text)
    report = check_file(file)
    assert not report.ok
    assert report.kind == kind
    assert any(said in line for line in report.lines)


def test_notes_on_a_cluster_that_survives_nothing(lab):
    file = lab / "cluster.yaml"
    text = file.read_text()
    text = text[: text.index("  wit:")] + text[text.index("groups:") :]
    text = text.replace("order: [gw1, gw2]", "order: [gw1]")
    text = text.replace("      sync1: {device: sync1, address: 203.0.113.130/25}\n", "")
    file.write_text(text)
    (lab / "policy.yaml").unlink()
    notes = check_file(file).notes
    warning = (
        "two voters: the loss of either leaves no majority; add a witness (quorum: two-node lets "
        "one continue alone, with weaker guarantees)"
    )
    assert check_file(file).warnings == [warning]
    result = CliRunner().invoke(cli, ["check", str(file)])
    assert result.exit_code == 0
    assert f"hafwctl: warning: {warning}\n" in result.stderr
    assert any("group main has one candidate" in note for note in notes)
    assert any("node gw2 has one link" in note for note in notes)
    assert any("does not exist here" in note for note in notes)


def test_two_nodes_are_told_what_they_do_not_get(lab):
    file = lab / "cluster.yaml"
    text = file.read_text()
    text = text[: text.index("  wit:")] + text[text.index("groups:") :]
    file.write_text(text + "\nquorum: two-node\n")
    (warning,) = check_file(file).warnings
    assert warning.startswith("two nodes without a witness: if all links and segments")


def test_one_voter_is_noted(lab):
    file = lab / "cluster.yaml"
    text = file.read_text()
    text = text[: text.index("  gw2:")] + text[text.index("groups:") :]
    file.write_text(text.replace("order: [gw1, gw2]", "order: [gw1]"))
    (warning,) = check_file(file).warnings
    assert warning.startswith("one voter: no other node can take over")


def test_a_vip_outside_its_segment_is_noted(lab):
    file = lab / "cluster.yaml"
    before = check_file(file)
    assert before.warnings == []
    assert not any("VIP" in note for note in before.notes)
    text = file.read_text()
    text = text.replace("lan: [192.0.2.254,", "lan: [192.0.3.254,")
    text = text.replace('"2001:db8:2::fe"]', '"2001:db8:3::fe"]')
    file.write_text(text)
    report = check_file(file)
    assert report.ok
    found = [note for note in report.notes if "VIP" in note]
    assert found == [
        "group main: VIP 192.0.3.254 is in no network of segment lan (192.0.2.0/24): hosts there "
        "reach it by a route only",
        "group main: VIP 2001:db8:3::fe is in no network of segment wan (2001:db8:2::/64): hosts "
        "there reach it by a route only",
    ]


@pytest.mark.parametrize(("vip", "kind"), [("192.0.2.255", "broadcast"), ("192.0.2.0", "network")])
def test_a_vip_that_is_no_host_address_is_warned_of(lab, vip, kind):
    file = lab / "cluster.yaml"
    file.write_text(file.read_text().replace("lan: [192.0.2.254,", f"lan: [{vip},"))
    report = check_file(file)
    assert report.ok
    assert report.warnings == [
        f"group main: VIP {vip} is the {kind} address of 192.0.2.0/24 on segment lan, so hosts "
        "may not accept it as their router: choose a host address"
    ]


def test_a_hundred_vips_take_a_line(lab):
    file = lab / "cluster.yaml"
    vips = ", ".join(f"203.0.113.{n}" for n in range(150, 250))
    text = file.read_text().replace("wan: [198.51.100.254,", f"wan: [{vips}, 198.51.100.254,")
    file.write_text(text)
    report = check_file(file)
    assert report.ok
    [note] = [note for note in report.notes if "VIP" in note]
    assert "VIPs 203.0.113.150, 203.0.113.151, 203.0.113.152 and 97 more are in no" in note
    assert "and 97 more" in dict(report.facts)["group main"]


def test_a_policy_without_ssh_is_noted(lab):
    policy = lab / "policy.yaml"
    assert any("ssh" in note for note in check_file(policy).notes)
    policy.write_text(policy.read_text() + "ssh_from: [203.0.113.0/24]\n")
    assert not any("ssh" in note for note in check_file(policy).notes)


def test_shares_are_shown_and_weights_without_balance_are_noted(lab):
    file = lab / "cluster.yaml"
    file.write_text(file.read_text() + "    weights: {gw1: 40}\n")
    assert check_file(file).notes == ["group main: weights do nothing without balance: syn-owner"]
    file.write_text(file.read_text() + "    balance: syn-owner\n")
    report = check_file(file)
    assert report.notes == []
    assert dict(report.facts)["balance of main"] == "gw1 29%, gw2 71%, after 200 packets"


@pytest.mark.parametrize("user", [0, 1000])
def test_a_service_file_that_an_apply_would_refuse_is_reported(tmp_path, monkeypatch, user):
    monkeypatch.setattr(os, "geteuid", lambda: user)
    service_file = tmp_path / "site.conf"
    cluster = tmp_path / "cluster.yaml"
    services = f"services: {{dns: {{unit: dnsmasq, files: [{service_file}]}}}}\n"
    cluster.write_text((ROOT / "hafw/lab/cluster.yaml").read_text() + services)

    def complaints():
        report = check_file(cluster)
        found = report.lines if user == 0 else report.warnings
        return "".join(line for line in found if str(service_file) in line)

    assert complaints() == ""
    os.mkfifo(service_file)
    assert "is not a regular file" in complaints()
    service_file.unlink()
    service_file.write_text("port=53\n")
    assert complaints() == ""
    os.truncate(service_file, 20 << 30)
    assert "is too large" in complaints()
