"""Test that all nodes end with the old or all with the new revision, whatever is killed when."""

from collections import Counter
from contextlib import closing, suppress
from itertools import count

import pytest

from hafw.base.errors import HafwError, RefusedError
from hafw.config.witness_file import for_witness
from hafw.ledger.revisions import store_first_revision
from hafw.policy.reader import pack
from tests.support import revision_world
from tests.support.local_revisions import store_locally
from tests.support.revision_world import NEW, NEW_POLICY, OLD, OLD_POLICY, SLOWER, World

THIRD = OLD.replace("198.51.100.254,", "198.51.100.254, 198.51.100.253,")
SECRET = f"{OLD}    on_role: [{{run: echo secret}}]\n"
BEFORE, AFTER = (OLD, OLD_POLICY), (NEW, NEW_POLICY)
SETTLED_S = 15


@pytest.fixture
def world(tmp_path, monkeypatch):
    with closing(World(tmp_path, monkeypatch)) as made:
        yield made


def apply(world, node, cluster, policy=None, **how):
    node.edit(cluster, policy)
    result = world.config(node, "apply", **how)
    world.run(6 if how.get("confirm_s") else SETTLED_S)
    return result


def files(node):
    return node.file.read_text(), node.policy_file.read_text()


def head(world):
    return world.gw1.process.manager.gateway.head


def test_the_progress_is_answered_as_soon_as_all_gateways_have_loaded(world):
    world.gw1.edit(OLD, f"{OLD_POLICY}\n# changed\n")
    world.config(world.gw1, "apply")
    progress = world.config(world.gw1, "progress", nodes=("gw1", "gw2"))
    assert [node.state for node in progress.nodes.values()] == ["taken", "taken"]
    assert not progress.leading


# ---- a kill at every step ----------------------------------------------------------------------


def live(world):
    apply(world, world.gw1, *AFTER)
    return {BEFORE, AFTER}


def unconfirmed(world):
    apply(world, world.gw1, *AFTER, confirm_s=8.0)
    world.run(SETTLED_S)
    return {BEFORE}


def confirmed(world):
    apply(world, world.gw1, *AFTER, confirm_s=15.0)
    with suppress(HafwError):
        world.config(world.gw2 if world.gw2.process else world.gw1, "confirm")
    world.run(20)
    return {BEFORE, AFTER}


def rolled(world):
    apply(world, world.gw1, SLOWER, "# other\n")
    world.run(SETTLED_S)
    return {BEFORE, (SLOWER, "# other\n")}


EDITED = (OLD, f"{OLD_POLICY}# An edit.\n")


def policy_alone(world, **how):
    world.gw1.edit(*EDITED)
    world.apply_policy(world.gw1, **how)
    world.run(2 * SETTLED_S)
    return {BEFORE, EDITED}


def unconfirmed_policy(world):
    policy_alone(world, confirm_s=8.0)
    return {BEFORE}


def failing_policy(world):
    world.gw2.cannot_load = EDITED[1]
    policy_alone(world)
    return {BEFORE}


def failing_revision(world):
    world.gw2.cannot_load = NEW_POLICY
    live(world)
    world.run(SETTLED_S)
    return {BEFORE}


def before_the_kill(world, action):
    kill_at, world.kill_at = world.kill_at, None
    action()
    world.steps, world.kill_at = 0, kill_at


def rollback(world):
    before_the_kill(world, lambda: live(world))
    with suppress(RefusedError):
        world.config(world.gw1, "rollback")
    world.run(SETTLED_S)
    return {BEFORE, AFTER}


def ended_trial(world):
    before_the_kill(world, lambda: apply(world, world.gw1, *AFTER, confirm_s=25.0))
    world.config(world.gw1, "rollback")
    world.run(3 * SETTLED_S)
    return {BEFORE}


def replaced_local_policy(world):
    def load_locally():
        world.gw2.edit(policy=f"{OLD_POLICY}# Only here.\n")
        store_locally(world.gw2.paths, world.gw2.file, world.gw2.policy_file)
        world.gw2.edit(*BEFORE)
        world.gw2.replace(daemons=False)
        world.run(5)
        assert world.gw2.kernel[0] == f"{OLD_POLICY}# Only here.\n"

    before_the_kill(world, load_locally)
    with suppress(RefusedError):
        policy_alone(world)
    world.run(5)
    if head(world).last.file != str(world.gw1.policy_file):  # The kill came before the decision.
        policy_alone(world)
    return {EDITED}


def directory(world):
    site = world.gw1.file.parent.with_name("site")
    site.mkdir()
    (site / "cluster.yaml").write_text(NEW)
    (site / "policy.yaml").write_text(NEW_POLICY)
    world.config(world.gw1, "apply", file=str(site))
    world.run(SETTLED_S)
    return {BEFORE, AFTER}


def texts(world):
    edit = {"cluster.yaml": NEW, "policy.yaml": NEW_POLICY}
    world.config(world.gw1, "apply", file="", texts=edit, base=head(world).in_force)
    world.run(SETTLED_S)
    return {BEFORE, AFTER}


def running(node):
    return node.process.cluster.record.text, node.kernel[0]


def check_local(world, before, wanted, verb, **how):
    """gw1 runs all of a local revision or none of it, says so, and keeps that over a boot."""
    gw1 = world.gw1
    result = world.config(gw1, verb, local=True, **how)
    world.run(8)
    found = running(gw1)
    assert found in ({wanted} if result else {before, wanted})
    codes = [condition.code for condition in gw1.process.manager.conditions()]
    assert codes == ([] if found == BEFORE else ["revision_not_in_force"])
    assert running(world.gw2) == BEFORE
    assert world.wit.process.cluster.record.text in witness_texts(OLD)

    kill_at, world.kill_at = world.kill_at, None
    gw1.stop(power=True)
    world.later(0, gw1.start)
    world.run(8)
    assert running(gw1) == found
    assert gw1.kernel[1] == found[0]

    world.gw2.edit(*NEXT)  # The next revision ends it.
    world.config(world.gw2, "apply")
    world.run(8)
    world.kill_at = kill_at
    return {NEXT}


NEXT = (f"{OLD}# The next revision.\n", f"{OLD_POLICY}# The next revision.\n")


def local(world):
    world.gw1.edit(*AFTER)
    return check_local(world, BEFORE, AFTER, "apply")


def local_policy(world):
    world.gw1.edit(*EDITED)
    policy = str(world.gw1.policy_file)
    return check_local(world, BEFORE, EDITED, "apply", file=policy, is_policy=True)


def local_rollback(world):
    def apply_locally():
        world.gw1.edit(*AFTER)
        world.config(world.gw1, "apply", local=True)
        world.run(5)

    before_the_kill(world, apply_locally)
    return check_local(world, AFTER, BEFORE, "rollback", number=head(world).in_force)


def restore(world):
    """Bare machines store the backup as revision 0 and start, and then an apply follows."""
    world.raft = 0, ""
    for node in world.nodes.values():
        node.stop(power=True)
        revision_world.shutil.rmtree(node.paths.lib)
        is_gateway = node is not world.wit
        node.edit(*(AFTER if is_gateway else (for_witness(NEW),)))
        policy = pack(node.policy_file) if is_gateway else b""
        store_first_revision(node.paths, node.file, node.file.read_text(), policy)
        world.later(0, node.start)
    world.run(8)
    with suppress(RefusedError):
        world.config(world.gw1, "apply")
    world.run(SETTLED_S)
    return {AFTER}


def witness_texts(text):
    """Return what a witness's file may be. It has begun with `OLD`, as a copy made by hand."""
    return {for_witness(text), text} if text == OLD else {for_witness(text)}


def kill_at_each_step(folder, monkeypatch, scenario, *, power, first=True):
    seen = Counter()
    for step in count(1):
        with closing(World(folder / str(step), monkeypatch)) as world:
            if not first:
                for text in (f"{OLD}# An earlier revision.\n", OLD):
                    world.gw2.edit(text)
                    world.config(world.gw2, "apply")
                    world.run(2)
            world.steps, world.kill_at, world.power = 0, step, power
            allowed = {BEFORE}
            try:
                allowed = scenario(world)
            except RefusedError:
                world.run(SETTLED_S)
            if world.killed is None:
                return seen
            where = f"after a kill of {world.killed} at step {step}"
            try:
                found = world.in_force()
            except AssertionError as error:
                error.add_note(where)
                raise
            assert found in allowed, where
            assert files(world.gw2) == found, where
            assert world.wit.file.read_text() in witness_texts(found[0]), where
            seen[found] += 1
            seen[world.killed] += 1
    raise AssertionError


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


BOTH = {"gw1", "gw2"}
KINDS = {
    # The scenario, with the revisions on which it can end and the gateways that take steps in it.
    live: {BEFORE, AFTER, *BOTH, "wit"},
    directory: {BEFORE, AFTER, *BOTH, "wit"},
    texts: {BEFORE, AFTER, *BOTH, "wit"},
    rolled: {BEFORE, (SLOWER, "# other\n"), *BOTH, "wit"},
    policy_alone: {BEFORE, EDITED, *BOTH},
    failing_revision: {BEFORE, *BOTH},
    failing_policy: {BEFORE, *BOTH},
    unconfirmed: {BEFORE, *BOTH, "wit"},
    unconfirmed_policy: {BEFORE, *BOTH},
    confirmed: {BEFORE, AFTER, *BOTH, "wit"},
    ended_trial: {BEFORE, *BOTH},
    rollback: {BEFORE, AFTER, *BOTH},
    local: {NEXT, "gw1"},
    local_policy: {NEXT, "gw1"},
    local_rollback: {NEXT, "gw1"},
    replaced_local_policy: {EDITED, *BOTH},
    restore: {AFTER, *BOTH},
}
IN_CI = (live, failing_policy, local_policy)


@pytest.mark.parametrize(
    ("scenario", "power", "first"),
    [
        *((kind, False, False) if kind in IN_CI else long(kind, False, False) for kind in KINDS),
        *(long(kind, True, False) for kind in KINDS if kind is not failing_policy),
        (failing_policy, True, False),
        *(long(kind, power, True) for kind in (live, local) for power in (False, True)),
    ],
)
def test_a_kill_at_any_step_of_any_kind_leaves_one_revision(
    tmp_path, monkeypatch, scenario, power, first
):
    seen = kill_at_each_step(tmp_path, monkeypatch, scenario, power=power, first=first)
    assert seen.keys() - ({"wit"} - KINDS[scenario]) == KINDS[scenario]


def test_a_start_from_the_edited_file_is_caught(tmp_path, monkeypatch):
    monkeypatch.setattr(revision_world, "starting_text", lambda _, file: file.read_text())
    with pytest.raises(AssertionError):
        kill_at_each_step(tmp_path, monkeypatch, live, power=False, first=False)


# ---- applying ----------------------------------------------------------------------------------


def test_revisions_from_both_gateways_reach_every_node_and_file(world):
    assert apply(world, world.gw1, *AFTER).head.in_force == 1
    assert world.in_force() == files(world.gw2) == AFTER
    assert not apply(world, world.gw2, None).changed
    assert apply(world, world.gw2, THIRD, OLD_POLICY).head.in_force == 2
    assert world.in_force() == files(world.gw1) == (THIRD, OLD_POLICY)
    assert (world.wit.file.read_text(), world.withheld, world.rolls) == (
        for_witness(THIRD),
        set(),
        {},
    )


@pytest.mark.parametrize("how", [{}, {"is_policy": True}, {"local": True}, {"confirm_s": 8.0}])
def test_a_change_of_rules_replaces_no_hafwd(world, how):
    processes = [node.process for node in world.nodes.values()]
    file = world.gw1.policy_file if "is_policy" in how else world.gw1.file
    apply(world, world.gw1, *EDITED, file=str(file), **how)
    assert running(world.gw1) == EDITED
    assert [node.process for node in world.nodes.values()] == processes


@pytest.mark.parametrize("how", [{}, {"is_policy": True}, {"local": True}])
def test_the_leader_alone_looks_for_gaps_and_refuses_them(world, how):
    file = world.gw2.policy_file if "is_policy" in how else world.gw2.file
    with pytest.raises(RefusedError):
        apply(world, world.gw2, OLD, f"{OLD_POLICY}# a gap\n", file=str(file), **how)
    assert (world.gw1.gap_searches, world.gw2.gap_searches, world.in_force()) == (0, 1, BEFORE)


def test_a_comment_replaces_no_hafwd(world):
    before = [node.process for node in world.nodes.values()]
    apply(world, world.gw1, f"{OLD}# Ask Operations first.\n")
    assert files(world.gw2) == files(world.gw1)
    assert [node.process for node in world.nodes.values()] == before


def test_the_witness_gets_no_command(world):
    apply(world, world.gw1, SECRET.replace("192.0.2.254,", "192.0.2.254, 192.0.2.253,"))
    world.in_force()
    stored = [file for file in world.wit.paths.lib.rglob("*") if file.is_file()]
    assert all(b"secret" not in file.read_bytes() for file in (world.wit.file, *stored))
    assert "secret" in world.gw2.file.read_text()
    assert world.gw2.file.stat().st_mode & 0o007 == 0


def test_the_witness_keeps_checks_without_secrets(world):
    checked = f"{OLD}checks: {{dns: {{tcp: {{address: 198.51.100.10, port: 53}}}}}}\n"
    for text in (checked, f"{checked}# A comment.\n", OLD):
        apply(world, world.gw1, text)
        assert (head(world).last.undone, world.wit.process.config) == (
            "",
            world.gw1.process.config,
        )
        assert not apply(world, world.gw1, None).changed


@pytest.mark.parametrize("text", [SECRET, OLD.replace("  wit:", "  other:"), "name: ["])
def test_the_witness_takes_only_a_text_for_a_witness(world, text):
    before = world.wit.process.cluster.record
    with pytest.raises(HafwError):
        world._finish(world.wit, world.wit.process.cluster.take("x", text, on_trial=False))
    assert world.wit.process.cluster.record == before


@pytest.mark.parametrize("name", ["gw1", "gw2", "wit"])
def test_any_node_can_refuse(world, name):
    world.nodes[name].problems = ["no such interface"]
    with pytest.raises(RefusedError, match=f"^{name}: "):
        apply(world, world.gw1, *AFTER)
    world.run(SETTLED_S)
    assert (world.in_force(), head(world).step) == (BEFORE, 0)


@pytest.mark.parametrize(
    ("cluster", "policy", "how"),
    [
        (OLD, NEW_POLICY, {}),
        ("name: [", None, {}),
        (OLD.replace("name: lab", "name: other"), None, {}),
        (SLOWER, None, {"without": ("wit",)}),
        (NEW, None, {"without": ("gw9",)}),
    ],
    ids=["misfit", "invalid", "never", "restart without all", "no node"],
)
def test_what_is_refused(world, cluster, policy, how):
    with pytest.raises(RefusedError):
        apply(world, world.gw1, cluster, policy, **how)
    assert (world.in_force(), head(world).step) == (BEFORE, 0)


def test_a_dry_run_and_an_unanswered_question_change_nothing(world):
    for how in ({"dry_run": True}, {"may_restart": False}):
        result = apply(world, world.gw1, SLOWER, **how)
        assert (result.changed, result.decided) == (True, False)
        assert result.restart == ["wit", "gw2", "gw1"]  # The order of the rolling restart.
    assert (world.in_force(), head(world).step) == (BEFORE, 0)


def test_a_gateway_that_fails_to_load_undoes_the_revision(world):
    world.gw2.cannot_load = NEW_POLICY
    apply(world, world.gw1, *AFTER)
    assert head(world).last.undone.startswith("gw2: ")
    assert world.in_force() == files(world.gw2) == BEFORE
    assert files(world.gw1) == AFTER  # The operator's edit is kept.


def test_a_restart_takes_cluster_and_policy_together(world):
    world.gw2.edit(THIRD)  # This edit must not get in with the restart.
    world.gw1.edit(SLOWER, "# other\n")
    world.config(world.gw1, "apply")
    world.run(4)
    assert (world.gw2.kernel, world.gw2.process.manager.gateway.error) == ((OLD_POLICY, OLD), "")
    with pytest.raises(RefusedError, match=r"^gw2: "):
        world.apply_policy(world.gw1)
    world.run(SETTLED_S)
    assert (world.in_force(), len(world.rolls)) == ((SLOWER, "# other\n"), 1)
    world.config(world.gw1, "rollback")
    world.run(2 * SETTLED_S)
    assert world.in_force() == files(world.gw1) == BEFORE


# ---- edits that are based on an older revision -------------------------------------------------


def test_a_stale_edit_is_kept_and_refused(world):
    world.gw2.edit(THIRD)
    apply(world, world.gw1, NEW)
    assert (world.in_force()[0], world.gw2.file.read_text()) == (NEW, THIRD)
    with pytest.raises(RefusedError, match="--force"):
        apply(world, world.gw2, None)
    world.gw2.replace(daemons=True)
    world.run(SETTLED_S)
    assert world.in_force()[0] == NEW
    assert apply(world, world.gw2, None, force=True).warnings
    assert world.in_force()[0] == THIRD


def test_a_stale_edit_can_be_merged(world):
    world.gw2.edit(f"{OLD}repair_policy: false\n")
    apply(world, world.gw1, NEW)
    assert not apply(world, world.gw2, f"{NEW}repair_policy: false\n").warnings


def test_a_stale_working_copy_is_refused(world, tmp_path):
    copy = tmp_path / "cluster.yaml"
    copy.write_text(NEW)
    copy.with_name("policy.yaml").write_text(OLD_POLICY)
    apply(world, world.gw1, None, file=str(copy))
    assert files(world.gw1) == (NEW, OLD_POLICY)
    apply(world, world.gw2, f"{NEW}repair_policy: false\n")
    copy.write_text(f"# Another comment.\n{NEW}")
    with pytest.raises(RefusedError, match="--force"):
        apply(world, world.gw1, None, file=str(copy))


# ---- trials ------------------------------------------------------------------------------------


def test_a_trial_ends_on_gateways_that_are_cut_off(world):
    apply(world, world.gw1, *AFTER, confirm_s=10.0)
    assert (world.in_force(), files(world.gw2)) == (AFTER, BEFORE)
    world.gw1.is_cut = world.gw2.is_cut = True
    world.run(SETTLED_S)
    assert world.gw1.kernel == world.gw2.kernel == (OLD_POLICY, OLD)
    world.gw1.is_cut = world.gw2.is_cut = False
    world.gw1.replace(daemons=True)  # Its files still have the edit.
    world.run(SETTLED_S)
    assert (world.in_force(), files(world.gw1)) == (BEFORE, AFTER)
    apply(world, world.gw1, None)
    assert world.in_force() == files(world.gw2) == AFTER


TRIED = (SLOWER, "# other\n")


def try_with_restart(world):
    """Begin a trial that is shorter than its rolling restart, and wait for the restart's end."""
    apply(world, world.gw1, *TRIED, confirm_s=8.0)
    world.run(13)
    assert (world.in_force(), files(world.gw2)) == (TRIED, BEFORE)
    assert 3 < world.config(world.gw2, "progress").confirm_left_s <= 8


@pytest.mark.parametrize("verb", ["confirm", "rollback", None])
def test_a_trial_begins_after_its_restart_and_is_undone_by_another(world, verb):
    try_with_restart(world)
    if verb:
        world.config(world.gw2, verb)
    wanted = TRIED if verb == "confirm" else BEFORE
    for _ in range(28):
        world.run(1)
        assert files(world.gw2) == wanted
    assert world.in_force() == wanted
    assert world.wit.file.read_text() in witness_texts(wanted[0])
    assert len(world.rolls) == (1 if verb == "confirm" else 2)


@pytest.mark.parametrize("hafwd_crashes", [False, True])
def test_nodes_leave_a_trial_in_turn_if_no_rolling_restart_is_possible(world, hafwd_crashes):
    try_with_restart(world)
    world.gw1.stop(power=True)
    world.run(10)
    if hafwd_crashes:
        world.gw2.replace(daemons=False)
    world.run(100)
    assert world.gw2.daemons_run.lease.lease_ms != world.wit.daemons_run.lease.lease_ms == 500
    assert world.gw2.kernel == (OLD_POLICY, OLD)
    world.run(60)
    world.later(0, world.gw1.start)
    world.run(SETTLED_S)
    assert (world.in_force(), len(world.rolls)) == (BEFORE, 1)


def test_a_trial_whose_restart_fails_is_undone_at_once(world):
    world.gw1.edit(*TRIED)
    world.config(world.gw1, "apply", confirm_s=600.0)
    world.run(4)
    with pytest.raises(RefusedError, match=r"^gw2 "):
        world.config(world.gw1, "confirm")
    world.gw1.roll.error = "gw1 is not ready"
    world.run(SETTLED_S)
    assert (world.in_force(), head(world).last.undone) == (BEFORE, "gw1 is not ready")


def test_a_new_node_cannot_be_on_trial(world):
    config = world.gw1.process.config
    new = config.nodes["wit"].model_copy(update={"id": 9})
    larger = config.model_copy(update={"nodes": config.nodes | {"wit2": new}})
    [reason] = world.gw1.process.cluster._why_no_trial(larger)
    assert "wit2" in reason


def test_the_edit_of_a_first_policy_trial_outlives_the_trial(world):
    edit = f"{OLD_POLICY}# An edit.\n"
    world.gw1.edit(policy=edit)
    world.apply_policy(world.gw1, confirm_s=5.0)
    world.run(SETTLED_S)
    assert (world.in_force(), files(world.gw1), files(world.gw2)) == (BEFORE, (OLD, edit), BEFORE)
    world.apply_policy(world.gw1)
    assert world.in_force() == files(world.gw2) == (OLD, edit)


def test_a_leader_that_keeps_dying_cannot_prolong_a_trial_for_ever(world):
    world.gw2.edit(NEW)
    world.config(world.gw2, "apply", confirm_s=5.0)
    for _ in range(100):
        world.gw2.replace(daemons=False)
        world.run(1.5)
    assert world.gw1.kernel == (OLD_POLICY, OLD)


def test_a_gateway_that_boots_in_a_trial_never_runs_it_again(world):
    apply(world, world.gw1, *AFTER, confirm_s=600.0)
    world.gw1.stop(power=True)
    world.later(0, world.gw1.start)
    world.run(0.01)
    assert world.gw1.process.text == OLD
    world.run(SETTLED_S)
    assert world.in_force() == BEFORE


@pytest.mark.parametrize(("verb", "wanted"), [("confirm", AFTER), ("rollback", BEFORE)])
def test_another_gateway_ends_a_trial_as_a_whole(world, verb, wanted):
    apply(world, world.gw1, *AFTER, confirm_s=600.0)
    assert world.config(world.gw2, verb)
    world.run(SETTLED_S)
    assert world.in_force() == files(world.gw2) == wanted


# ---- beside a policy file and edits by hand ----------------------------------------------------


def test_a_policy_file_shares_the_numbers_and_leaves_cluster_yaml(world):
    apply(world, world.gw1, *AFTER)
    world.gw2.edit(policy="# second\n")
    world.apply_policy(world.gw2)
    world.gw1.edit(THIRD, OLD_POLICY)
    world.apply_policy(world.gw1, force=True)
    world.gw1.edit(NEW)
    assert (world.in_force(), head(world).in_force) == ((NEW, OLD_POLICY), 3)
    world.config(world.gw1, "rollback", number=0)
    world.run(SETTLED_S)
    assert world.in_force() == files(world.gw1) == BEFORE
    world.gw1.edit(policy=NEW_POLICY)
    with pytest.raises(RefusedError):  # That policy needs the VIP.
        world.apply_policy(world.gw1)
    world.config(world.gw2, "rollback", number=2)
    world.run(SETTLED_S)
    assert (world.in_force(), head(world).in_force) == ((NEW, "# second\n"), 5)


@pytest.mark.parametrize("name", ["gw2", "wit"])
def test_a_node_that_was_off_takes_a_revision_behind_a_later_policy(world, name):
    world.nodes[name].stop(power=True)
    apply(world, world.gw1, *AFTER)
    world.gw1.edit(policy=f"# again {NEW_POLICY}")
    world.apply_policy(world.gw1)
    world.later(0, world.nodes[name].start)
    world.run(SETTLED_S)
    assert world.in_force() == files(world.gw2) == (NEW, f"# again {NEW_POLICY}")


def test_a_gateway_that_was_off_and_cannot_run_the_revision_stays_out(world):
    world.gw2.stop(power=True)
    apply(world, world.gw1, *AFTER)
    world.gw2.problems = ["no such interface"]
    world.later(0, world.gw2.start)
    world.run(SETTLED_S)
    assert (world.gw2.kernel, world.withheld) == ((OLD_POLICY, OLD), {"gw2"})
    world.gw2.problems = []
    world.run(2 * SETTLED_S)
    assert world.in_force() == AFTER


def edit_by_hand(world, text):
    for node in world.nodes.values():
        node.edit(text)
        store_locally(node.paths, node.file, is_live=False)
        node.replace(daemons=True)
        world.run(5)


def test_an_edit_by_hand_outlives_policies_and_is_a_base(world):
    apply(world, world.gw1, NEW)
    edit_by_hand(world, SLOWER)
    world.gw2.edit(policy="# second\n")
    world.apply_policy(world.gw2)
    world.run(SETTLED_S)
    assert world.in_force() == (SLOWER, "# second\n")
    apply(world, world.gw2, f"{NEW}lease: {{lease_ms: 500}}\n", confirm_s=8.0)
    world.run(SETTLED_S)
    assert world.in_force()[0] == SLOWER


@pytest.mark.parametrize("name", ["gw2", "wit"])
def test_a_new_machine_keeps_a_file_that_was_edited_after_the_revision(world, name):
    apply(world, world.gw1, NEW)
    edit_by_hand(world, SLOWER)
    node = world.nodes[name]
    node.stop(power=True)
    revision_world.shutil.rmtree(node.paths.lib)
    world.later(0, node.start)
    world.run(SETTLED_S)
    assert world.in_force()[0] == SLOWER
    assert node.file.read_text() == (for_witness(SLOWER) if name == "wit" else SLOWER)


def test_a_refused_edit_can_be_made_by_hand(world):
    renamed = OLD.replace("name: lab", "name: other")
    with pytest.raises(RefusedError):
        apply(world, world.gw1, renamed)
    edit_by_hand(world, renamed)
    assert world.in_force()[0] == renamed


def test_a_crash_takes_no_edit(world):
    apply(world, world.gw1, NEW)
    world.gw2.edit("name: [")
    world.gw2.replace(daemons=False)
    world.run(5)
    assert world.in_force()[0] == NEW
