"""Test `hafwctl api`, and the section `api` of cluster.yaml."""

import json

import pytest
from click.testing import CliRunner

from hafw.base.errors import ConfigError, HafwError
from hafw.base.paths import NodePaths
from hafw.cli import api
from hafw.cli.main import cli
from hafw.config.load import load_cluster
from hafw.node.web import certificate, tokens
from tests.support.paths import ROOT

LAB = ROOT / "hafw/lab/cluster.yaml"


@pytest.fixture
def paths(tmp_path, monkeypatch):
    for root in ("RUN", "ETC", "LIB"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    monkeypatch.setenv("HAFW_NODE", "gw1")
    monkeypatch.setattr(api, "require_root", lambda: None)
    for node in ("gw1", "gw2"):
        NodePaths(node).etc.mkdir(parents=True)
        NodePaths(node).sync_key.touch()
    return NodePaths("gw1")


def run(words, code=0, given=None):
    done = CliRunner().invoke(cli, ["api", *words.split(), "--json"], input=given)
    assert done.exit_code == code, (done.output, done.exception)
    assert code != 1 or isinstance(done.exception, HafwError)
    return json.loads(done.stdout)


def test_a_token_is_shown_once_and_stored_as_a_hash(paths):
    facts = {"name": "ci", "scope": "write"}
    dry = run("token add ci --scope write --dry-run")
    assert dry == {"changed": True, "dry_run": True, **facts}
    assert not tokens.shared_file(paths).exists()
    secret = run("token add ci --scope write")["token"]
    assert run("token add ci --scope write") == {"changed": False, "dry_run": False, **facts}
    assert tokens.find_token(tokens.read_tokens(paths), secret).scopes == ("read", "write")
    assert secret not in tokens.shared_file(paths).read_text()
    assert tokens.shared_file(paths).stat().st_mode & 0o077 == 0
    assert [row["name"] for row in run("token list")] == ["ci"]
    misspelt = CliRunner().invoke(cli, ["api", "token", "revoke", "cj"])
    assert "nothing was revoked; still valid: ci" in misspelt.stderr
    assert run("token revoke ci --dry-run")["changed"] is True
    assert [run("token revoke ci")["changed"] for _ in range(2)] == [True, False]
    assert tokens.read_tokens(paths) == []
    assert [row["event"] for row in run("audit")] == ["token_added", "token_revoked"]
    assert "token_revoked" in CliRunner().invoke(cli, ["api", "audit", "--limit", "1"]).stdout


def test_another_node_takes_the_same_token(paths):
    secret = CliRunner().invoke(cli, ["api", "token", "add", "ci"]).stdout
    copy = "token add ci --from - --node gw2"
    assert [run(copy, given=secret)["changed"] for _ in range(2)] == [True, False]
    assert tokens.find_token(tokens.read_tokens(NodePaths("gw2")), secret.strip())
    assert run("token add other --from - --node gw2", 1, secret)["changed"] is False
    assert run(copy, 1, "x" * 40)["changed"] is False
    assert run("token add ci --scope write", 1)["changed"] is False


def test_bad_names_weak_tokens_and_unknown_nodes_are_refused(paths):
    run("token add ../x", 2)
    run("token add ci --from -", 2, "secret")
    run("token revoke ci --node gw3", 1)
    tokens.shared_file(paths).write_text("{")
    run("token add ci", 1)


def test_the_certificate_is_printed_without_its_key(paths):
    run("certificate", 1)
    file = certificate.certificate_file(paths)
    certificate.create_self_signed(file, "gw1", ["0.0.0.0", "::1"])
    printed = run("certificate")["certificate"]
    assert (printed in file.read_text(), "PRIVATE" in printed) == (True, False)
    file.write_text("nonsense")
    run("certificate", 1)


@pytest.mark.parametrize(
    ("section", "path"),
    [
        ("{enabled: true, listen: [lan, '::1', sync0]}", None),
        ("{port: 7414}", None),
        ("{enabled: true, port: 7414}", "api.port"),
        ("{enabled: true, port: 7412}", "api.port"),
        ("{listen: [nowhere]}", "api.listen.0"),
        ("{listen: []}", "api.listen"),
    ],
)
def test_the_section_is_checked(tmp_path, section, path):
    (file := tmp_path / "cluster.yaml").write_text(f"{LAB.read_text()}api: {section}\n")
    if path is None:
        assert "api" in load_cluster(file).model_dump()
    else:
        with pytest.raises(ConfigError) as raised:
            load_cluster(file)
        assert [problem.path for problem in raised.value.problems] == [path]


def test_a_file_without_the_section_hashes_as_before():
    assert "api" not in load_cluster(LAB).model_dump()
