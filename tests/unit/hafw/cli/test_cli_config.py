"""Test the commands of `hafwctl config` against simulated nodes with real files."""

import json
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from hafw.base.errors import HafwError, StateError
from hafw.base.paths import NodePaths
from hafw.base.version import RELEASE
from hafw.cli.main import cli
from hafw.cli.scope import Scope
from hafw.config.load import compared_settings
from hafw.config.witness_file import for_witness
from hafw.ledger.decisions import content_hash
from hafw.ledger.files import PolicyStore
from hafw.policy.reader import pack
from hafw.runtime.clients.api import Ping, Reply, decode_reply, encode
from hafw.runtime.clients.client import Unavailable
from hafw.status.facts import HostFacts
from tests.support.node_facts import document, healthy
from tests.support.revision_world import NEW, NEW_POLICY, OLD, OLD_POLICY, SLOWER, World

pytestmark = pytest.mark.early
BEFORE, AFTER = (OLD, OLD_POLICY), (NEW, NEW_POLICY)
ALL_TAKEN = dict.fromkeys(("gw1", "gw2", "wit"), "taken")


@pytest.fixture
def world(tmp_path, monkeypatch):
    def running_pid(paths, daemon):
        node = made.nodes[paths.node]
        is_running = node.process if daemon == "hafwd" else node.has_daemons
        return node if is_running else None

    def ask_raft(scope, **_):
        return "", SimpleNamespace(read_only=made.nodes[scope.nodes[0]].is_cut)

    def ask_hafwd(paths, request, _timeout_s):
        node = made.nodes[paths.node]
        if isinstance(request, Ping):
            reply = Reply(ok=True, result={"release": RELEASE})
            return reply if node.process else Unavailable("down", "hafwd is not running")
        try:
            result = node.process and made._finish(node, node.process.leader.handle(request))
        except HafwError as error:
            return Reply(ok=False, error=str(error))
        if result is None:
            return Unavailable("silent", "hafwd ended before it answered")
        return decode_reply(encode(Reply(ok=True, result=result)))

    with closing(World(tmp_path, monkeypatch, OLD)) as made:
        clock = SimpleNamespace(sleep=made.run, monotonic=lambda: made.clock.now)
        for name, value in (
            ("config.revision.ask_hafwd", ask_hafwd),
            ("config.revision.time", clock),
            ("config.local_revision.running_pid", running_pid),
            ("config.local_revision.ask_raft", ask_raft),
            ("config.local_revision.ask_hafwd", ask_hafwd),
            ("config.revision.running_gateway", lambda scope: made.nodes[scope.nodes[0]].paths),
            ("config.revision_files.running_gateway", lambda scope: NodePaths(scope.nodes[0])),
            ("config.revision_files.running_pid", running_pid),
            ("config.revision.read_roll", lambda paths: made.nodes[paths.node].roll),
            ("config.revision.follow_roll", lambda _: made.run(20)),
        ):  # fmt: skip
            monkeypatch.setattr(f"hafw.cli.{name}", value)
        monkeypatch.setattr("os.geteuid", lambda: 0)
        yield made


def config(node, *words, code=0, given=None):
    where = ["--node", node.name, "--config", str(node.file), "--json"]
    done = CliRunner().invoke(cli, ["config", *map(str, words), *where], input=given)
    assert done.exit_code == code, (done.output, done.exception)
    return json.loads(done.stdout)


def test_diff_says_what_a_change_of_the_policy_means(world, tmp_path):
    for name, rules in (("old", ""), ("new", "{from: wan, to: lan, tcp: 445, action: accept}")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "cluster.yaml").write_text(OLD)
        policy = f"zones: {{lan: [lan], wan: [wan]}}\nrules: [{rules}]\n"
        (tmp_path / name / "policy.yaml").write_text(policy)
    [row] = config(world.gw1, "diff", tmp_path / "old", tmp_path / "new")["meaning"]
    assert (row["from"], row["services"], row["verdict"]) == ("wan", "tcp 445", "accepted")


@pytest.mark.system
def test_diff_apply_history_and_rollback(world):
    gw1, gw2 = world.gw1, world.gw2
    assert config(gw1, "diff", "--exit-code")["differs"] is False
    gw1.edit(*AFTER)
    found = config(gw1, "diff", "--exit-code", code=1)
    assert [(at["path"], at["effect"]) for at in found["changes"]] == [
        ("groups.main.vips.lan", "live")
    ]
    assert "cluster.yaml)" not in found["diff"], "the policy's header names the wrong file"
    assert {"+# A second VIP.", "+# needs 192.0.2.253"} <= {*found["diff"].splitlines()}
    assert config(gw1, "apply", "--dry-run")["changed"]
    assert world.in_force() == BEFORE
    done = config(gw1, "apply")
    assert (done["changed"], done["revision"], done["nodes"]) == (True, 1, ALL_TAKEN)
    assert world.in_force() == AFTER
    assert not config(gw2, "apply")["changed"]
    assert config(gw2, "diff", 0, 1)["changes"] == found["changes"]
    assert config(gw2, "show", 0)["cluster"] == OLD
    assert config(gw2, "rollback")["revision"] == 2
    assert world.in_force() == BEFORE
    assert [(row["state"], row["changes"]) for row in config(gw1, "history")] == [
        ("replaced", []),
        ("replaced", ["cluster", "policy"]),
        ("in force", ["cluster", "policy"]),
    ]
    first, applied, reverted = (row["summary"] for row in config(gw1, "history"))
    assert first == []
    assert applied[1].startswith("+groups.main.vips.lan: ")
    assert "192.0.2.253" in applied[1]
    assert reverted[0] == f"-{applied[1][1:]}"
    name = PolicyStore(gw1.paths).ledger().head.pack
    for directory in (gw1.paths.revisions, gw1.paths.staged):
        (directory / name).unlink(missing_ok=True)
    assert [row["summary"] for row in config(gw1, "history")] == [[], [], []]


@pytest.mark.system
def test_a_diff_shows_a_service_file_that_only_one_side_has(world, tmp_path, monkeypatch):
    for module in ("cluster_follower", "pipeline"):  # The test need not run as root.
        monkeypatch.setattr(f"hafw.revisions.{module}.write_access_problem", lambda *_: "")
    file = tmp_path / "hosts"
    file.write_text("printer\n")
    world.gw1.edit(f"{OLD}services: {{dns: {{files: [{file}]}}}}\n")
    config(world.gw1, "apply")
    expected = {(0, 1): ("+printer", "added"), (1, 0): ("-printer", "no longer carried")}
    for sides, (line, word) in expected.items():
        found = config(world.gw1, "diff", *sides)
        assert line in found["diff"].splitlines()
        assert f"{file} is {word}" in [change["text"] for change in found["changes"]]
    assert config(world.gw1, "diff", 1, 1)["differs"] is False


@pytest.mark.system
def test_a_checkout_removes_a_vpn_user_and_keeps_the_keys(world, tmp_path, monkeypatch):
    for module in ("cluster_follower", "pipeline"):
        monkeypatch.setattr(f"hafw.revisions.{module}.write_access_problem", lambda *_: "")
    stays = "[Interface]\nPrivateKey = s3cret\n[Peer]\nPublicKey = BOB\n"
    leaves = "[Peer]\nPublicKey = ANNA\nPresharedKey = s3cret2\n"
    (file := tmp_path / "wg0.conf").write_text(stays + leaves)
    world.gw1.edit(f"{OLD}services: {{vpn: {{files: [{file}]}}}}\n")
    config(world.gw1, "apply")
    site = tmp_path / "site"
    assert config(world.gw1, "show", "--to", site)["changed"]
    assert not config(world.gw1, "show", "--to", site)["changed"]
    assert not config(world.gw1, "apply", site)["changed"]
    assert not any(b"s3cret" in path.read_bytes() for path in site.rglob("*") if path.is_file())

    copy = site / "services" / file.relative_to("/")
    copy.write_text(copy.read_text().rpartition("[Peer]")[0])
    assert "ANNA" in (diff := config(world.gw1, "diff", site)["diff"])
    assert "s3cret" not in diff
    assert str(file) in config(world.gw1, "apply", site, "--local", code=1)["error"]
    (site / "wg0.conf").write_text(stays)
    assert "wg0.conf" in config(world.gw1, "apply", site, code=1)["error"]
    assert CliRunner().invoke(cli, ["check", str(site)]).exit_code == 1
    (site / "wg0.conf").unlink()
    assert CliRunner().invoke(cli, ["check", str(site)]).exit_code == 0
    assert config(world.gw1, "apply", site)["changed"]
    assert file.read_text() == stays


@pytest.mark.system
def test_hafwctl_works_with_the_revision_on_trial(world):
    world.gw1.edit(*AFTER)
    assert 55 < config(world.gw1, "apply", "--confirm", "60s")["confirm_left_s"] <= 60
    assert world.gw2.file.read_text() == OLD
    assert len(Scope(["gw2"], world.gw2.file).config().groups["main"].vips["lan"]) == 3
    assert config(world.gw2, "confirm")["confirm_left_s"] is None
    assert (world.gw2.file.read_text(), world.wit.file.read_text()) == (NEW, for_witness(NEW))


@pytest.mark.system
def test_a_restart_needs_consent(world):
    world.gw1.edit(SLOWER)
    where = ["--node", "gw1", "--config", str(world.gw1.file)]
    assert CliRunner().invoke(cli, ["config", "apply", *where], input="n\n").exit_code == 1
    assert (world.in_force(), world.rolls) == (BEFORE, {})
    done = config(world.gw1, "apply", "--yes")
    assert (done["restart"], done["nodes"]) == (["wit", "gw2", "gw1"], ALL_TAKEN)
    assert world.in_force()[0] == SLOWER


def test_an_undone_revision_is_an_error_and_a_node_that_is_off_is_not(world):
    world.gw1.edit(*AFTER)
    world.gw2.cannot_load = NEW_POLICY
    assert config(world.gw1, "apply", code=1)["error"]
    assert world.in_force() == BEFORE
    world.gw2.stop(power=True)
    assert config(world.gw1, "apply")["nodes"] == ALL_TAKEN | {"gw2": "away"}


@pytest.mark.system
def test_show_replaces_a_stale_edit(world):
    world.gw2.edit(SLOWER)
    world.gw1.edit(*AFTER)
    config(world.gw1, "apply")
    assert config(world.gw2, "apply", "--yes", code=1)["changed"] is False
    world.gw2.edit("name: [")
    assert config(world.gw2, "show", "--to", world.gw2.file.parent)["changed"]
    assert not config(world.gw2, "show", "--to", world.gw2.file.parent)["changed"]
    world.gw2.edit(NEW.replace("A second", "Another"))
    assert config(world.gw2, "apply", "--yes")["revision"] == 2


@pytest.mark.system
@pytest.mark.parametrize("where", [(), ("--local",)])
@pytest.mark.parametrize("loss", ["a list", "a colleague's line"])
def test_a_script_needs_yes_for_a_loss(world, where, loss):
    before = f"{OLD_POLICY}addresses: {{banned: [203.0.113.7]}}\n"
    author = world.gw1 if loss == "a list" else world.gw2
    author.edit(policy=before)
    config(author, "apply")
    world.gw1.edit(policy=before.replace("203.0.113.7", "") if loss == "a list" else OLD_POLICY)
    risks = config(world.gw1, "apply", *where, "--dry-run")["risks"]
    refusal = config(world.gw1, "apply", *where, code=1)
    assert (len(risks), refusal["risks"], refusal["changed"]) == (1, risks, False)
    assert world.in_force()[1] == before
    assert config(world.gw1, "apply", *where, "--yes")["changed"]
    assert world.gw1.kernel[0] != before


def editor(monkeypatch, tmp_path, program):
    script = tmp_path / "editor.py"
    script.write_text(f"import sys\ncluster, policy = sys.argv[1:]\n{program}\n")
    monkeypatch.setenv("VISUAL", f"{sys.executable} {script}")


def copies(node):
    return list(node.paths.run.glob("edit-*"))


@pytest.mark.system
def test_edit_applies_a_copy(world, monkeypatch, tmp_path):
    editor(monkeypatch, tmp_path, "")
    assert not config(world.gw1, "edit")["changed"]
    editor(monkeypatch, tmp_path, "sys.exit(1)")
    assert config(world.gw1, "edit", code=1)["changed"] is False
    editor(monkeypatch, tmp_path, f"open(cluster, 'w').write({NEW!r})")
    assert config(world.gw1, "edit", "--yes")["nodes"] == ALL_TAKEN
    assert (world.gw1.file.read_text(), copies(world.gw1)) == (NEW, [])


@pytest.mark.system
def test_a_refused_edit_is_kept_and_knows_its_base(world, monkeypatch, tmp_path):
    editor(monkeypatch, tmp_path, "open(cluster, 'a').write('colour: red')")
    config(world.gw1, "edit", "--yes", code=1)
    [copy] = copies(world.gw1)
    world.gw2.edit(NEW)
    config(world.gw2, "apply")
    (copy / "cluster.yaml").write_text(f"{OLD}repair_policy: false\n")
    assert "--force" in config(world.gw1, "apply", copy, code=1)["error"]


def test_an_edit_that_was_saved_outlives_an_editor_that_fails(world, monkeypatch, tmp_path):
    editor(monkeypatch, tmp_path, f"open(cluster, 'w').write({NEW!r}); sys.exit(1)")
    config(world.gw1, "edit", "--yes", code=1)
    assert [(copy / "cluster.yaml").read_text() for copy in copies(world.gw1)] == [NEW]


@pytest.mark.system
def test_a_copy_from_before_the_first_revision_cannot_revert_its_policy(world, tmp_path):
    config(world.gw1, "show", "--to", copy := tmp_path / "copy")
    world.gw1.edit(policy=f"{OLD_POLICY}# A colleague's change.\n")
    config(world.gw1, "apply")
    (copy / "cluster.yaml").write_text(NEW)
    assert "--force" in config(world.gw1, "apply", copy, code=1)["error"]


@pytest.mark.system
def test_a_line_can_be_edited_again_during_its_own_trial(world):
    world.gw1.edit(NEW)
    config(world.gw1, "apply", "--confirm", "60s")
    world.gw1.edit(again := NEW.replace("192.0.2.253", "192.0.2.253, 192.0.2.252"))
    config(world.gw1, "confirm")
    config(world.gw1, "apply")
    assert world.in_force()[0] == again


def test_a_list_file_cannot_control_the_terminal_through_a_diff(world):
    world.gw1.file.with_name("feed.txt").write_text("100.64.0.1\t# \x1b[2J\n")
    world.gw1.edit(policy=f"{OLD_POLICY}addresses: {{feed: {{file: feed.txt}}}}\n")
    assert "+100.64.0.1\t#  [2J\n" in config(world.gw1, "diff")["diff"]


def test_show_warns_of_a_deleted_file_that_a_pattern_would_include_again(world, tmp_path):
    (copy := tmp_path / "copy").mkdir()
    (copy / "main.nft").write_text('include "*.rules"\n')
    (copy / "policy.yaml").write_text(f"{OLD_POLICY}nft: [main.nft]\n")
    world.gw1.paths.loaded_pack.write_bytes(pack(copy / "policy.yaml"))
    (copy / "deleted.rules").touch()
    where = ["--node", "gw1", "--config", str(world.gw1.file), "--to", str(copy)]
    assert "deleted.rules" in CliRunner().invoke(cli, ["config", "show", *where]).stderr


# ---- without hafwd or a majority ---------------------------------------------------------------


def boot(world, node):
    node.stop(power=True)
    world.later(0, node.start)
    world.run(10)


def codes(node):
    return [condition.code for condition in node.process.manager.conditions()]


@pytest.mark.system
@pytest.mark.parametrize("fault", ["hafwd is down", "no majority"])
def test_a_lone_gateway_shows_and_rolls_back_its_revision(world, fault):
    gw1 = world.gw1
    gw1.edit(NEW, NEW_POLICY)
    config(gw1, "apply")
    gw1.edit("name: [", "zones: [")
    gw1.is_cut = True
    if fault == "hafwd is down":
        gw1.stop(power=True)
    config(gw1, "show", "--to", gw1.file.parent)
    assert (gw1.file.read_text(), gw1.policy_file.read_text()) == (NEW, NEW_POLICY)
    done = config(gw1, "rollback")
    assert (done["local"], done["revision"], done["changed"]) == (True, 0, True)
    world.later(0, gw1.start)
    world.run(10)
    assert gw1.kernel == (OLD_POLICY, OLD)
    gw1.is_cut = False
    boot(world, gw1)
    assert (gw1.kernel, world.gw2.kernel) == ((OLD_POLICY, OLD), (NEW_POLICY, NEW))
    assert (codes(gw1), config(gw1, "show")["cluster"]) == (["revision_not_in_force"], NEW)
    config(gw1, "rollback")
    assert (world.in_force(), codes(gw1)) == ((OLD, OLD_POLICY), [])


@pytest.mark.system
@pytest.mark.parametrize("has_history", [False, True])
@pytest.mark.parametrize("ending", ["apply", "rollback", "apply --confirm 5s"])
def test_a_local_apply_lasts_until_the_cluster_takes_or_drops_it(world, has_history, ending):
    gw1 = world.gw1
    if has_history:
        config(gw1, "apply")
        world.apply_policy(gw1)
    gw1.edit(NEW, NEW_POLICY)
    assert config(gw1, "apply", "--local")["nodes"] == {"gw1": "taken"}
    assert not config(gw1, "apply", "--local", "--dry-run")["changed"]
    boot(world, gw1)
    assert (gw1.kernel, codes(gw1)) == ((NEW_POLICY, NEW), ["revision_not_in_force"])
    assert "+# needs 192.0.2.253" in config(gw1, "diff")["diff"]
    config(gw1, *ending.split())
    world.run(15)
    wanted = (NEW, NEW_POLICY) if ending == "apply" else (OLD, OLD_POLICY)
    assert (world.in_force(), codes(gw1)) == (wanted, [])


@pytest.mark.system
def test_a_change_that_nodes_cannot_differ_in_is_made_while_they_are_stopped(world):
    world.gw1.edit(NEW)
    config(world.gw1, "apply")
    renamed = NEW.replace("name: lab", "name: other")
    for node in world.nodes.values():
        node.edit(renamed)
        config(node, "apply", "--local", code=1)
        node.stop(daemons=True)
        assert config(node, "apply", "--local")["restart"] == [node.name]
    for node in world.nodes.values():
        boot(world, node)
    config(world.gw2, "apply")
    assert (world.in_force()[0], codes(world.gw1)) == (renamed, [])
    assert config(world.gw1, "show")["cluster"] == renamed


@pytest.mark.system
def test_a_later_revision_cancels_a_local_one_that_waits_for_a_restart(world):
    world.gw1.edit(SLOWER)
    assert config(world.gw1, "apply", "--local")["nodes"] == {"gw1": "restart"}
    assert codes(world.gw1) == ["revision_needs_restart"]
    world.gw2.edit(NEW)
    config(world.gw2, "apply")
    boot(world, world.gw1)
    assert (world.in_force()[0], codes(world.gw1)) == (NEW, [])


def test_a_trial_is_rolled_back_while_hafwd_is_down(world):
    world.gw1.edit(*AFTER)
    config(world.gw1, "apply", "--confirm", "1h")
    world.gw1.stop()
    config(world.gw1, "apply", "--local", code=1)
    config(world.gw1, "rollback")
    world.later(0, world.gw1.start)
    world.run(15)
    assert world.in_force() == BEFORE


@pytest.mark.parametrize(
    "files",
    [("name: [", None), (OLD.replace("gw1", "gw7"), None), (None, NEW_POLICY)],
    ids=["syntax", "no node", "misfit"],
)
def test_a_local_apply_stores_no_invalid_file(world, files):
    world.gw1.edit(*files)
    assert config(world.gw1, "apply", "--local", code=1)["changed"] is False
    assert codes(world.gw1) == []


@pytest.mark.system
def test_a_second_rollback_says_what_it_brings_back_and_can_be_stopped(world, monkeypatch):
    terminal = SimpleNamespace(isatty=lambda: True)
    streams = SimpleNamespace(stdin=terminal, stderr=terminal)
    monkeypatch.setattr("hafw.cli.config.precautions.sys", streams)
    world.gw1.edit(*AFTER)
    config(world.gw1, "apply")
    words = ["config", "rollback", "--node", "gw1", "--config", str(world.gw1.file)]
    assert CliRunner().invoke(cli, words).exit_code == 0
    second = CliRunner().invoke(cli, words, input="n\n")
    assert "brings back revision 1" in second.stderr
    assert (second.exit_code, world.in_force()) == (1, BEFORE)
    config(world.gw1, "rollback")  # A script is not asked.
    assert world.in_force() == AFTER


@pytest.mark.system
def test_a_rollback_after_an_expired_trial_says_what_it_undoes(world):
    world.gw1.edit(*AFTER)
    config(world.gw1, "apply")
    world.gw1.edit(*BEFORE)
    config(world.gw1, "apply", "--confirm", "10s")
    world.run(30)
    words = ["config", "rollback", "--node", "gw1", "--config", str(world.gw1.file)]
    assert "so this undoes revision 1" in CliRunner().invoke(cli, words).stderr


@pytest.mark.system
def test_a_comment_reaches_the_history_of_every_gateway(world):
    gw1, gw2 = world.gw1, world.gw2
    gw1.edit(*AFTER)
    config(gw1, "apply", "--comment", "a second VIP, für Anna")
    config(gw2, "rollback", "--comment", "too early")
    gw1.edit(policy=f"{OLD_POLICY}# more\n")
    config(gw1, "apply", gw1.file.with_name("policy.yaml"), "--comment", "try", "--confirm", "60s")
    config(gw1, "rollback", "--comment", "no use")
    for gateway in (gw1, gw2):
        rows = config(gateway, "history")
        assert [row["comment"] for row in rows] == [
            "",
            "a second VIP, für Anna",
            "too early",
            "try",
        ]
        assert rows[-1]["state"].endswith("@gw1: no use")
    where = ["--node", "gw1", "--config", str(gw1.file)]
    shown = CliRunner().invoke(cli, ["config", "history", *where], env={"COLUMNS": "60"}).stdout
    assert "Revision 1 (replaced): a second VIP, für Anna\n" in shown
    assert "192.0.2.253" in shown
    assert max(map(len, shown.splitlines())) <= 60


@pytest.mark.parametrize("comment", ["two\nlines", "\x1b[2J", "x" * 201])
def test_a_comment_is_one_printable_line(world, comment):
    config(world.gw1, "apply", "--comment", comment, code=2)


@pytest.mark.system
def test_a_peer_that_cannot_store_a_revision_can_be_left_out(world, monkeypatch):
    async def keep():
        raise StateError("No space left on device")

    monkeypatch.setattr(world.gw2.process.manager, "keep", keep)
    for gateway in (world.gw1, world.gw2):
        gateway.edit(policy=f"{OLD_POLICY}# more\n")
    assert "--without" not in config(world.gw2, "apply", code=1)["error"]
    assert config(world.gw1, "apply", code=1)["error"].endswith("--without gw2")
    assert config(world.gw1, "apply", "--without", "gw2")["revision"] == 1


def test_flows_cannot_be_ended_on_trial(world):
    config(world.gw1, "apply", "--flush-changed", "--confirm", "60s", code=2)


@pytest.mark.system
def test_an_overruled_cluster_file_is_reported_until_the_next_apply(world, monkeypatch):
    monkeypatch.setattr("hafw.runtime.peers.GatewayPeers.may_decide_alone", True)
    won = OLD, f"{OLD_POLICY}# won\n"
    world.gw1.is_cut = world.gw2.is_cut = True
    for gateway, edit in ((world.gw1, AFTER), (world.gw2, won)):
        gateway.edit(*edit)
        config(gateway, "apply", "--without", "wit")
        world.run(5)
    world.gw1.is_cut = world.gw2.is_cut = False
    world.run(12)
    config(world.gw2, "acknowledge", *overruled_on(world.gw2))
    assert (codes(world.gw1), codes(world.gw2)) == (["cluster_file_overruled"], [])
    config(world.gw2, "apply")
    assert (world.in_force(), codes(world.gw1)) == (won, [])


def overruled_on(node):
    conditions = node.process.context.run(node.process.manager.conditions)
    return [
        found.fields["generation"] for found in conditions if found.code == "revision_overruled"
    ]


@pytest.mark.system
@pytest.mark.parametrize(
    ("lost", "won", "asked"),
    [
        (AFTER, (OLD, f"{OLD_POLICY}# won\n"), "gw2"),
        ((OLD, f"{OLD_POLICY}# lost\n"), AFTER, "gw1"),
    ],
    ids=["the loser changed cluster.yaml", "the winner changed it"],
)
def test_an_overruled_revision_is_reported_and_restored(world, monkeypatch, lost, won, asked):
    monkeypatch.setattr("hafw.runtime.peers.GatewayPeers.may_decide_alone", True)
    gateways = world.gw1, world.gw2
    node = world.nodes[asked]

    def reboot():
        for gateway in gateways:
            gateway.stop(power=True)
            gateway.is_cut = False
            world.later(1, gateway.start)
        world.run(12)

    world.gw1.is_cut = world.gw2.is_cut = True
    for gateway, files in zip(gateways, (lost, won), strict=True):
        gateway.edit(*files)
        config(gateway, "apply", "--without", "wit")
        world.run(5)
    reboot()
    [number] = overruled_on(node)
    assert world.gw1.kernel[0] == world.gw2.kernel[0] == won[1]
    reboot()
    assert overruled_on(world.gw1) == overruled_on(world.gw2) == [number]
    assert config(node, "history")[0]["revision"] == number
    assert config(node, "show", number)["cluster"] == lost[0]
    assert config(node, "diff", number)["differs"]
    config(node, "rollback", number)
    assert world.in_force() == lost

    config(node, "acknowledge", 1, code=1)
    assert config(node, "acknowledge", number, "--dry-run")["changed"]
    assert overruled_on(node) == [number]
    assert config(node, "acknowledge", number)["changed"]
    reboot()
    for gateway in gateways:
        assert overruled_on(gateway) == []
        assert not config(gateway, "acknowledge", number)["changed"]
        assert not config(gateway, "diff", number)["differs"]


@pytest.mark.parametrize("is_local", [False, True])
def test_a_policy_file_is_applied_without_the_draft_of_cluster_yaml(world, is_local):
    gw1 = world.gw1
    policy = f"{OLD_POLICY}# Only the policy.\n"
    gw1.edit("half: [typed\n", policy)
    difference = config(gw1, "diff", gw1.policy_file)
    assert "+# Only the policy." in difference["diff"]
    assert difference["changes"] == []

    options = ["--local"] if is_local else []
    result = config(gw1, "apply", gw1.policy_file, *options)
    changed = ["gw1"] if is_local else ["gw1", "gw2"]
    assert result["nodes"] == dict.fromkeys(changed, "taken")
    assert gw1.kernel == (policy, OLD)
    assert world.gw2.kernel == (OLD_POLICY if is_local else policy, OLD)
    assert gw1.file.read_text() == "half: [typed\n"


def test_a_cluster_file_with_another_name_is_not_taken_for_a_policy(world):
    copy = world.gw1.file.with_name("next.yaml")
    copy.write_text(NEW)
    config(world.gw1, "apply", copy)
    assert world.in_force() == (NEW, OLD_POLICY)


def reported_differences(world):
    """Return the nodes of which the status says that they run another cluster.yaml."""
    nodes = healthy()
    for name, node in world.nodes.items():
        digest = content_hash(compared_settings(node.process.config, node.process.text))
        nodes[name] = replace(nodes[name], host=HostFacts("1", digest, digest))
    problems = document(nodes)["problems"]
    return [problem["scope"] for problem in problems if problem["code"] == "cluster_file_differs"]


@pytest.mark.system
@pytest.mark.parametrize(("asked", "text"), [("gw1", NEW), ("gw2", OLD)], ids=["loser", "winner"])
def test_a_cluster_file_of_only_the_loser_is_reported_until_an_apply(
    world, monkeypatch, asked, text
):
    monkeypatch.setattr("hafw.runtime.peers.GatewayPeers.may_decide_alone", True)
    won = f"{OLD_POLICY}# won\n"
    world.gw1.edit(NEW)
    world.gw2.edit(policy=won)
    world.gw1.is_cut = world.gw2.is_cut = True
    for gateway in (world.gw1, world.gw2):
        config(gateway, "apply", "--without", "wit")
        world.run(5)
    world.gw1.is_cut = world.gw2.is_cut = False
    world.run(12)
    [number] = overruled_on(world.gw2)
    config(world.gw2, "acknowledge", number)
    assert reported_differences(world) in (["gw1"], ["gw2"])  # The witness may have either.
    node = world.nodes[asked]
    config(node, "show", "--to", node.file.parent)
    config(node, "apply")
    assert world.in_force() == (text, won)
    assert reported_differences(world) == []


@pytest.mark.system
def test_an_edited_service_does_not_keep_a_stopped_gateway_from_its_cluster_file(
    world, monkeypatch, tmp_path
):
    for module in ("cluster_follower", "pipeline"):
        monkeypatch.setattr(f"hafw.revisions.{module}.write_access_problem", lambda *_: "")
    script = tmp_path / "script"
    script.write_text("applied")
    text = f"{OLD}services: {{hook: {{files: [{script}]}}}}\n"
    node = world.gw1
    node.edit(text)
    config(node, "apply")
    node.stop()
    script.write_text("draft")
    node.edit("broken")
    result = config(node, "show", "--to", node.file.parent, code=1)
    assert node.file.read_text() == text
    assert str(script) in str(result["error"])


def test_a_diff_shows_the_local_change_that_an_apply_would_drop(world):
    gw1 = world.gw1
    config(gw1, "apply")
    gw1.edit(OLD, f"{OLD_POLICY}# A local fix.\n")
    config(gw1, "apply", "--local")
    gw1.edit(OLD, OLD_POLICY)
    words = ["config", "diff", "--node", "gw1", "--config", str(gw1.file)]
    shown = CliRunner().invoke(cli, words).stderr
    assert "-# A local fix." in shown
    assert "No difference" not in shown
