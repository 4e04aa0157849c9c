"""Test that hafwd decides no risky change without consent, and that lost files block nothing."""

from contextlib import closing

import pytest

from hafw.base.errors import HafwError, RefusedError
from hafw.ledger.files import OWN_POLICY
from hafw.revisions.risks import RiskFinder
from tests.support.local_revisions import store_locally
from tests.support.revision_world import NEW, OLD, OLD_POLICY, World

BANS = f"{OLD_POLICY}addresses: {{banned: [203.0.113.7]}}\n"
NO_BANS = f"{OLD_POLICY}addresses: {{banned: []}}\n"
KINDS = {"all files": {}, "policy": {"is_policy": True}, "trial": {"confirm_s": 60.0}}


@pytest.fixture
def world(tmp_path, monkeypatch):
    with closing(World(tmp_path, monkeypatch)) as made:
        yield made


def apply(world, node, cluster=None, policy=None, **how):
    node.edit(cluster, policy)
    file = node.policy_file if how.get("is_policy") else node.file
    result = world.config(node, "apply", file=str(file), **how)
    world.run(6)
    return result


def risks(world, node, cluster=None, policy=None, **how):
    result = apply(world, node, cluster, policy, accepts_risks=False, **how)
    assert result.decided == (not result.risks)
    return result.risks


@pytest.mark.parametrize("how", KINDS.values(), ids=KINDS)
def test_an_emptied_list_needs_consent_to_that_very_risk(world, how):
    apply(world, world.gw1, policy=BANS)
    found = risks(world, world.gw1, policy=NO_BANS, force=True, **how)
    assert len(found) == 1
    assert risks(world, world.gw1, accepted=("another risk",), **how) == found
    assert world.in_force()[1] == BANS
    assert apply(world, world.gw1, accepts_risks=False, accepted=found, **how).decided
    assert world.in_force()[1] == NO_BANS


@pytest.mark.parametrize("how", KINDS.values(), ids=KINDS)
def test_a_rollback_to_an_empty_list_needs_consent(world, how):
    apply(world, world.gw1, policy=NO_BANS)
    apply(world, world.gw1, policy=BANS, **how)
    assert not world.config(world.gw1, "rollback", accepts_risks=False).decided
    assert world.config(world.gw1, "rollback").decided


@pytest.mark.parametrize(("node", "user"), [("gw2", "root"), ("gw1", "anna")])
@pytest.mark.parametrize("how", KINDS.values(), ids=KINDS)
def test_an_old_copy_that_only_loses_a_colleagues_line_needs_consent(world, node, user, how):
    apply(world, world.nodes[node], policy=f"{OLD_POLICY}# Anna's line.\n", user=user)
    apply(world, world.gw1, NEW)  # A later revision of another file hides nothing.
    assert risks(world, world.gw1, policy=OLD_POLICY, **how)
    assert not risks(world, world.gw1, policy=f"# Mine.\n{OLD_POLICY}# Anna's line.\n", **how)


def test_a_copy_that_is_older_than_ones_own_last_change_needs_consent(world):
    apply(world, world.gw2, f"{OLD}# Anna's line.\n")
    apply(world, world.gw1, f"{OLD}# Anna's line.\n# Mine.\n")
    assert risks(world, world.gw1, OLD)
    assert not risks(world, world.gw1, f"{OLD}# Anna's line.\n")


def test_a_line_that_repeats_in_ones_own_change_is_not_taken_for_a_colleagues(world):
    apply(world, world.gw2, f"{OLD}#\n# Anna's line.\n")
    apply(world, world.gw1, f"{OLD}#\n# Anna's line.\n#\n# Mine.\n")
    assert not risks(world, world.gw1, f"{OLD}#\n# Anna's line.\n")


def test_only_the_rollback_of_another_users_revision_needs_consent(world):
    apply(world, world.gw2, policy=BANS, user="anna")
    apply(world, world.gw2, policy=f"{BANS}# More.\n", user="bob")
    ask = {"user": "bob", "dry_run": True}
    assert not world.config(world.gw1, "rollback", **ask).risks
    assert len(world.config(world.gw1, "rollback", number=0, **ask).risks) == 1


def test_a_lockout_needs_consent_unless_it_is_on_trial(world, monkeypatch):
    async def lockout(*_):
        return ["locked out"]

    monkeypatch.setattr(RiskFinder, "_lockout", lockout)
    assert risks(world, world.gw1, policy=BANS) == risks(world, world.gw1, is_policy=True) != ()
    assert not risks(world, world.gw1, confirm_s=60.0)
    for verb in ("confirm", "rollback"):
        assert not world.config(world.gw1, verb, accepts_risks=False).decided
    assert world.config(world.gw1, "confirm").decided
    assert not world.config(world.gw1, "rollback", accepts_risks=False).decided
    world.gw2.edit(policy=OLD_POLICY)
    store_locally(world.gw2.paths, world.gw2.file, world.gw2.policy_file)
    world.gw2.replace(daemons=False)
    world.run(6)
    assert not risks(world, world.gw1), "these rules are in force on gw1 already"


@pytest.mark.parametrize("how", KINDS.values(), ids=KINDS)
def test_a_request_with_an_outdated_base_is_refused(world, how):
    apply(world, world.gw2, NEW, base=0)
    with pytest.raises(RefusedError, match="config diff 0 1"):
        apply(world, world.gw1, policy=BANS, base=0, force=True, **how)
    assert apply(world, world.gw1, base=1, **how).decided


def test_a_request_carries_only_the_texts_that_it_changes(world):
    world.gw2.file.with_name("bans.txt").write_text("203.0.113.7\n")
    apply(world, world.gw2, policy=f"{OLD_POLICY}addresses: {{banned: {{file: bans.txt}}}}\n")
    for texts, base in (({"bans.txt": ""}, None), ({"bans.txt": ""}, 0), ({"../bans.txt": ""}, 1)):
        with pytest.raises(HafwError):
            apply(world, world.gw1, texts=texts, base=base)
    assert risks(world, world.gw1, texts={"bans.txt": ""}, base=1)
    assert not risks(world, world.gw1, texts={"bans.txt": "203.0.113.8\n"}, base=1)
    assert not risks(world, world.gw1, texts={"cluster.yaml": NEW}, base=2)
    for node in (world.gw1, world.gw2):
        assert node.file.with_name("bans.txt").read_text() == "203.0.113.8\n"
        assert node.file.read_text() == world.in_force()[0] == NEW
    assert not list(world.gw1.paths.run.glob("texts-*"))


@pytest.mark.parametrize("has_booted", [False, True])
@pytest.mark.parametrize("is_policy", [False, True])
def test_another_policy_is_applied_after_all_gateways_have_lost_the_files(
    world, is_policy, has_booted
):
    apply(world, world.gw1, NEW, f"{OLD_POLICY}# Lost.\n")
    for node in (world.gw1, world.gw2):
        node.edit(policy=BANS)
        if has_booted:
            node.stop(power=True)
            world.later(0, node.start)
        for directory in (node.paths.revisions, node.paths.staged):
            for file in (*directory.glob("?" * 64), *directory.glob(OWN_POLICY)):
                file.unlink()
    world.run(6)
    assert apply(world, world.gw1, is_policy=is_policy).decided
    assert world.in_force() == (NEW, BANS)
