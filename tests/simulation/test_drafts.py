"""Test what a node runs after a start, while its files have edits that nobody has applied."""

from contextlib import closing

import pytest

from hafw.ledger.cluster_text import current_text
from hafw.ledger.revisions import read_revision, running_policy, store_local_revision
from hafw.node.network.removal import installed_config
from tests.support.revision_world import NEW, NEW_POLICY, OLD, OLD_POLICY, World

SETTLED_S = 12
OPEN_POLICY = f"{OLD_POLICY}# A draft.\n"
with_and_without_history = pytest.mark.parametrize("has_history", [False, True])


@pytest.fixture
def has_history():
    return False


@pytest.fixture
def world(tmp_path, monkeypatch, has_history):
    first = f"{OLD}# Set up.\n" if has_history else OLD
    with closing(World(tmp_path, monkeypatch, first)) as made:
        if has_history:
            apply(made, made.gw1, OLD)
        yield made


def apply(world, node, cluster, **options):
    node.edit(cluster)
    result = world.config(node, "apply", **options)
    world.run(SETTLED_S + options.get("confirm_s", 0))
    return result


def apply_locally(node, cluster):
    node.edit(cluster)
    store_local_revision(node.paths, cluster, running_policy(node.paths), is_live=False)


def reboot(world, *nodes):
    for node in nodes:
        node.stop(power=True)
        world.later(0, node.start)
    world.run(SETTLED_S)


def codes(node):
    return [condition.code for condition in node.process.manager.conditions()]


@with_and_without_history
def test_no_start_and_no_reload_takes_a_draft(world):
    for node in world.nodes.values():
        node.edit(NEW, OPEN_POLICY)
    process = world.gw1.process
    world._finish(world.gw1, process.manager.reload(process.policy.ensure))
    world.gw2.replace(daemons=False)
    world.run(SETTLED_S)
    assert world.in_force() == (OLD, OLD_POLICY)
    reboot(world, *world.nodes.values())
    assert world.in_force() == (OLD, OLD_POLICY)
    assert (world.gw1.file.read_text(), codes(world.gw1)) == (NEW, [])
    notes = world._finish(world.gw1, world.gw1.process.manager.full_notes())
    assert [note.code for note in notes] == ["policy_file_differs"]


@with_and_without_history
@pytest.mark.parametrize("text", ["name: [", OLD.replace("gw1", "gw7")], ids=["syntax", "no node"])
def test_invalid_files_stop_no_node_and_no_command(world, text):
    world.gw1.edit(text, NEW_POLICY)
    world.wit.edit("")
    assert current_text(world.gw1.paths, world.gw1.file) == OLD
    reboot(world, world.gw1, world.wit)
    assert world.in_force() == (OLD, OLD_POLICY)


@pytest.mark.parametrize(
    "edit",
    [f"{NEW}# A comment.\n", NEW.replace("192.0.2.253,", "192.0.2.253, 192.0.2.252,")],
    ids=["comment", "further VIP"],
)
@pytest.mark.parametrize("confirm_s", [3.0, 600.0], ids=["expired", "ended by the boot"])
def test_a_rejected_trial_does_not_return_with_a_later_edit(world, edit, confirm_s):
    world.gw1.edit(NEW)
    world.config(world.gw1, "apply", confirm_s=confirm_s)
    world.run(SETTLED_S)
    world.gw1.edit(edit)
    for _ in range(2):
        reboot(world, world.gw1)
        assert world.in_force()[0] == OLD


@with_and_without_history
def test_a_trial_goes_back_to_the_agreed_revision_and_not_to_a_local_one(world):
    apply_locally(world.gw2, NEW)
    reboot(world, world.gw2)
    assert (world.gw2.process.text, read_revision(world.gw2.paths).text) == (NEW, OLD)
    assert codes(world.gw2) == ["revision_not_in_force"]
    assert apply(world, world.gw2, None, confirm_s=3.0).changes
    assert (world.in_force()[0], world.gw1.file.read_text(), codes(world.gw2)) == (OLD, OLD, [])


@with_and_without_history
def test_a_local_revision_on_all_nodes_is_agreed_only_until_the_first_revision(world, has_history):
    for node in world.nodes.values():
        apply_locally(node, NEW)
    reboot(world, *world.nodes.values())
    assert read_revision(world.gw1.paths).text == (OLD if has_history else NEW)
    apply(world, world.gw1, None)
    assert (read_revision(world.gw2.paths).text, codes(world.gw2)) == (NEW, [])
    assert world.wit.process.cluster.conditions() == []


@pytest.mark.parametrize("has_history", [True])
def test_a_damaged_record_is_rebuilt_from_the_agreed_revision(world):
    world.gw1.edit("name: [")
    (world.gw1.paths.revisions / "cluster").write_bytes(b"damaged")
    reboot(world, world.gw1)
    assert world.in_force()[0] == OLD


def test_a_damaged_ledger_brings_back_neither_the_first_policy_nor_a_trial(world):
    agreed = f"{OLD_POLICY}# Stricter.\n"
    world.gw1.edit(policy=agreed)
    apply(world, world.gw1, None)
    world.gw1.edit(policy=OPEN_POLICY)
    world.config(world.gw1, "apply", confirm_s=600.0)
    world.run(SETTLED_S)
    world.gw2.stop(power=True)
    (world.gw1.paths.revisions / "ledger").write_bytes(b"damaged")
    reboot(world, world.gw1)
    assert world.gw1.kernel[0] == agreed


def test_a_removal_goes_by_the_stored_revision(world):
    world.gw1.edit("name: [")
    assert installed_config("gw1", world.gw1.file) == world.gw1.daemons_run
