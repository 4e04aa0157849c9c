"""Test that a gateway's policy files follow the revisions, and that stale edits are detected."""

import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

import hafw.lab
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.cli.check import check
from hafw.ledger.decisions import HISTORY_MAX, Decision, PolicyLedger, Revision
from hafw.ledger.files import LEDGER, PolicyStore, encode_with_checksum
from hafw.node.run_directory import write_hafwd_record
from hafw.policy.reader import pack
from hafw.revisions.policy_files import PolicyFiles

CLUSTER = Path(hafw.lab.__file__).with_name("cluster.yaml")
LIST = "addresses: {bad: {file: %s}}\n"


def policy(*hosts, more=""):
    rules = "".join(f"  - {{from: lan, source: 192.0.2.{n}, action: drop}}\n" for n in hosts)
    last = "  - {from: lan, to: wan, action: accept}\n"
    return f"zones: {{lan: [lan], wan: [wan]}}\n{more}rules:\n{rules}{last}"


class Gw2:
    """The files of gw2, in a cluster whose other gateway applies from a directory of its own."""

    def __init__(self, root):
        self.root, self.etc, self.store = root, root / "etc", PolicyStore(NodePaths("gw2"))
        self.file, self.config = self.etc / "policy.yaml", self.etc / "cluster.yaml"
        self.etc.mkdir()
        shutil.copy(CLUSTER, self.config)
        self.file.write_text(policy())
        self.files = PolicyFiles(NodePaths("gw2"), self.config, self.file)
        self.head = Decision(0, "", (Revision(0, self.store.stage(pack(self.file))),))

    def decide(self, file, by="root@gw2", *, away=False, **fields):
        name, head = self.store.stage(pack(file)), self.head
        made = Revision(head.last.number + 1, name, head.pack, file=str(file), by=by, **fields)
        self.head = Decision(head.step + 1, "", (*head.history, made)[-HISTORY_MAX:])
        return away or self.follow()

    def follow(self):
        self.store.write(LEDGER, encode_with_checksum(PolicyLedger(self.head)))
        return self.files.update(self.head)

    def gw1_applies(self, text, files=None, **how):
        directory = self.root / "gw1"
        shutil.rmtree(directory, ignore_errors=True)
        for name, content in {"policy.yaml": text, **(files or {})}.items():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).write_text(content)
        return self.decide(directory / "policy.yaml", "root@gw1", **how)

    def confirm(self):
        *earlier, last = self.head.history
        self.head = replace(self.head, history=(*earlier, replace(last, confirm_s=0.0)))
        self.follow()

    def undo(self):
        self.head = self.head.undo("not confirmed")
        self.follow()

    def verdict(self, file=None):
        file = file or self.file
        found = self.files.reverted(file, self.head, self.store.stage(pack(file)))
        return found and ("refused" if found.refuse else "warned")


@pytest.fixture
def gw2(tmp_path, monkeypatch):
    for name in ("run", "lib", "etc"):
        monkeypatch.setenv(f"HAFW_{name.upper()}_ROOT", str(tmp_path / name))
    monkeypatch.setattr("os.geteuid", lambda: 0)
    return Gw2(tmp_path)


def test_unedited_files_follow_each_revision_and_keep_their_mode(gw2):
    gw2.file.chmod(0o640)
    for host in (1, 2, 3):
        text = policy(host, more=LIST % "lists/bad.txt")
        assert gw2.gw1_applies(text, {"lists/bad.txt": f"203.0.113.{host}\n"})
        assert gw2.file.read_text() == text
        assert (gw2.etc / "lists/bad.txt").read_text() == f"203.0.113.{host}\n"
    for file in (gw2.file, gw2.etc / "lists/bad.txt"):
        assert file.stat().st_mode & 0o777 == 0o640
    assert gw2.files.is_revision(gw2.head)


def test_other_users_cannot_read_a_url_that_is_written_back(gw2):
    gw2.file.chmod(0o644)
    assert gw2.gw1_applies(policy(1, more='addresses: {x: {url: "https://a:b@example.org/"}}\n'))
    assert gw2.file.stat().st_mode & 0o777 == 0o640


def test_a_file_that_needs_no_update_becomes_private_too(gw2):
    assert gw2.gw1_applies(policy(1))
    gw2.file.chmod(0o644)
    assert gw2.files.update(gw2.head)
    assert gw2.file.stat().st_mode & 0o777 == 0o640


def test_a_gateway_that_was_away_for_longer_than_the_history_catches_up(gw2):
    gw2.gw1_applies(policy(1))
    for host in range(2, HISTORY_MAX + 5):
        gw2.gw1_applies(policy(host), away=True)
    assert gw2.verdict() == "refused"
    assert gw2.follow()


@pytest.mark.parametrize("revisions_before", [0, 1])
def test_an_edit_is_kept_and_refused_until_it_is_merged(gw2, revisions_before):
    for _ in range(revisions_before):
        gw2.gw1_applies(policy(more="log_refused: true\n"))
    gw2.file.write_text(policy(7))
    assert not gw2.gw1_applies(policy(1))
    assert (gw2.file.read_text(), gw2.verdict()) == (policy(7), "refused")
    gw2.file.write_text(policy(7, 1))
    assert gw2.verdict() is None


def test_an_edited_list_file_holds_all_files_back(gw2):
    gw2.gw1_applies(first := policy(more=LIST % "bad.txt"), {"bad.txt": "203.0.113.1\n"})
    (gw2.etc / "bad.txt").write_text("203.0.113.1\n203.0.113.7\n")
    assert not gw2.gw1_applies(first, {"bad.txt": "203.0.113.1\n203.0.113.2\n"})
    assert gw2.verdict() == "refused"


@pytest.mark.parametrize("later", [policy(1), policy(2, 1)], ids=["removed", "reordered"])
def test_an_edit_may_not_bring_back_what_was_removed_or_reordered(gw2, later):
    gw2.gw1_applies(policy(1, 2))
    gw2.file.write_text(policy(1, 2, 7))
    gw2.gw1_applies(later)
    assert gw2.verdict() == "refused"


def test_a_trial_reaches_the_files_when_it_is_confirmed(gw2):
    gw2.gw1_applies(policy(1), confirm_s=60)
    assert gw2.file.read_text() == policy()
    gw2.confirm()
    assert gw2.file.read_text() == policy(1)


@pytest.mark.parametrize("confirm_s", [60, 0], ids=["expired trial", "failed load"])
def test_an_undone_edit_stays_in_its_file_and_may_be_applied_again(gw2, confirm_s):
    gw2.gw1_applies(policy(1))
    gw2.file.write_text(policy(7, 1))
    gw2.decide(gw2.file, confirm_s=confirm_s)
    gw2.undo()
    assert (gw2.file.read_text(), gw2.verdict()) == (policy(7, 1), None)
    gw2.gw1_applies(policy(1, 2))
    assert (gw2.file.read_text(), gw2.verdict()) == (policy(7, 1), "refused")


@pytest.mark.parametrize("confirm_s", [60, 0], ids=["expired trial", "failed load"])
def test_the_very_first_edit_stays_in_its_file_too(gw2, confirm_s):
    gw2.file.write_text(policy(7))
    gw2.decide(gw2.file, confirm_s=confirm_s, away=not confirm_s)
    gw2.undo()
    assert (gw2.file.read_text(), gw2.verdict()) == (policy(7), None)
    gw2.gw1_applies(policy(1))
    assert (gw2.file.read_text(), gw2.verdict()) == (policy(7), "refused")


def test_files_without_an_edit_follow_although_a_trial_of_their_text_was_undone(gw2):
    gw2.gw1_applies(policy(1), away=True)
    gw2.gw1_applies(policy(), away=True, confirm_s=60)
    gw2.undo()
    assert gw2.file.read_text() == policy(1)


def test_a_file_that_was_edited_further_during_its_trial_is_not_stale(gw2):
    gw2.file.write_text(policy(7))
    gw2.decide(gw2.file, confirm_s=60)
    gw2.file.write_text(policy(8))
    gw2.confirm()
    assert (gw2.file.read_text(), gw2.verdict()) == (policy(8), None)


def test_a_rollback_reaches_the_files(gw2):
    gw2.file.write_text(policy(7))
    gw2.decide(gw2.file)
    gw2.gw1_applies(policy(), is_rollback=True)
    assert gw2.file.read_text() == policy()


def test_files_that_an_include_pattern_no_longer_matches_are_removed(gw2):
    text, files = policy(more="nft: [main.nft]\n"), {"main.nft": 'include "d/*.nft"\n'}
    gw2.gw1_applies(text, files | {"d/a.nft": "# a\n", "d/b.nft": "# b\n"})
    assert gw2.gw1_applies(text, files | {"d/a.nft": "# a\n"})
    assert [file.name for file in (gw2.etc / "d").iterdir()] == ["a.nft"]
    (gw2.etc / "d/mine.nft").write_text("# an edit\n")
    assert not gw2.gw1_applies(text, files | {"d/a.nft": "# newer\n"})
    assert (gw2.etc / "d/mine.nft").exists()


def test_a_working_copy_is_refused_after_a_change_from_elsewhere(gw2):
    mine, other = gw2.root / "a.yaml", gw2.root / "b.yaml"
    for file, host in ((mine, 1), (other, 2)):
        file.write_text(policy(host))
        gw2.decide(file)
    assert gw2.file.read_text() == policy(2)
    mine.write_text(policy(1, 7))
    assert gw2.verdict(mine) == "warned", "files in one directory are alternatives"
    gw2.gw1_applies(policy(3))
    assert gw2.verdict(mine) == "refused"


def test_fetched_files_have_the_current_revision_as_their_base(gw2):
    gw2.file.write_text(policy(7))
    gw2.gw1_applies(policy(1))
    gw2.file.write_text(policy(1))
    gw2.files.record_fetched(gw2.file, gw2.head, gw2.head.pack)
    assert gw2.gw1_applies(policy(1, 2))


@pytest.mark.parametrize("name", ["cluster.yaml", "gw2/sync.key", "gw2/next", "notify.sh"])
def test_no_revision_writes_over_the_configuration_or_keys(gw2, name):
    gw2.config.write_text(before := "on_role: [/etc/hafw/notify.sh]\n")
    with pytest.raises(StateError, match=name):
        gw2.gw1_applies(policy(1, more=LIST % name), {name: "203.0.113.1\n"})
    assert sorted(file.name for file in gw2.etc.iterdir()) == ["cluster.yaml", "policy.yaml"]
    assert (gw2.config.read_text(), gw2.file.read_text()) == (before, policy())


def test_a_file_of_somebody_else_is_not_replaced(gw2):
    (gw2.etc / "bad.txt").write_text("notes\n")
    with pytest.raises(StateError, match="belongs to no revision"):
        gw2.gw1_applies(policy(more=LIST % "bad.txt"), {"bad.txt": "203.0.113.1\n"})


def test_check_tries_the_revision_that_a_boot_would_load(gw2):
    gw2.file.write_text(policy(7))
    gw2.gw1_applies(policy().replace("wan: [wan]", "wan: [wan], guest: [guest]"))
    write_hafwd_record(NodePaths("gw2"), gw2.config, "lab")
    result = CliRunner().invoke(check, [str(gw2.config)])
    assert result.exit_code == 1
    assert "revision 1 of the policy" in result.stderr
    gw2.gw1_applies(policy(1))
    assert CliRunner().invoke(check, [str(gw2.config)]).exit_code == 0
