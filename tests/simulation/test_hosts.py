"""Test that hosts.yaml is part of the revision, and that commands edit only the one in force."""

import shutil
from contextlib import closing

import pytest

from hafw.base.errors import RefusedError
from hafw.node.hosts.editor import HostsEditor
from hafw.policy.hosts.edit import EntryEdit
from hafw.policy.hosts.in_force import hosts_in_force
from hafw.runtime.clients.api import Asker
from tests.support.revision_world import OLD_POLICY, World

DRAFT = f"{OLD_POLICY}# A draft.\n"


@pytest.fixture
def world(tmp_path, monkeypatch):
    with closing(World(tmp_path, monkeypatch)) as made:
        yield made


def add(world, node, name, **how):
    editor = HostsEditor(node.paths, node.process.leader)
    edit = EntryEdit("hosts", name, {"mac": f"02:00:00:00:00:{ord(name[0]):02x}"})
    applying = editor.apply(editor.in_force(), [edit], Asker("anna", **how), [f"Add {name}."])
    result = world._finish(node, applying)
    world.run(6)
    return result


def hosts_file(node):
    return node.file.with_name("hosts.yaml")


def apply(world, node, **how):
    result = world.config(node, "apply", **how)
    world.run(6)
    return result


def test_an_edit_is_a_revision_that_restarts_nothing_and_can_be_rolled_back(world):
    processes = [node.process for node in world.nodes.values()]
    assert add(world, world.gw1, "a", dry_run=True).changed
    assert not hosts_in_force(world.gw1.paths)
    assert add(world, world.gw1, "a", comment="New.").revision == 1
    last = world.gw2.process.manager.gateway.head.last
    assert (last.by, last.comment) == ("anna@gw1", "Add a. New.")
    assert not add(world, world.gw2, "a").changed
    for node in (world.gw1, world.gw2):
        assert "  a: " in hosts_in_force(node.paths) == hosts_file(node).read_text()
    assert processes == [node.process for node in world.nodes.values()]
    world.config(world.gw2, "rollback")
    world.run(6)
    for node in (world.gw1, world.gw2):
        assert not hosts_in_force(node.paths)
        assert not hosts_file(node).exists()


def test_a_draft_of_the_policy_is_neither_applied_nor_made_stale(world):
    world.gw1.edit(policy=DRAFT)
    add(world, world.gw1, "a")
    add(world, world.gw2, "b")
    assert world.in_force()[1] == OLD_POLICY
    assert apply(world, world.gw1).decided
    assert world.in_force()[1] == DRAFT
    assert "  b: " in hosts_in_force(world.gw2.paths)


def test_a_draft_of_the_hosts_stays_and_cannot_revert_a_command(world):
    add(world, world.gw1, "a")
    draft = hosts_file(world.gw1).read_text() + "  z: {mac: 02:00:00:00:01:01}\n"
    hosts_file(world.gw1).write_text(draft)
    add(world, world.gw1, "b")
    assert "  z: " not in hosts_in_force(world.gw1.paths)
    assert hosts_file(world.gw1).read_text() == draft
    with pytest.raises(RefusedError, match="older revision"):
        apply(world, world.gw1)


@pytest.fixture
def checkout(world, tmp_path):
    """A copy of gw1's files at revision 1, which has added a host."""
    gw1 = world.gw1
    add(world, gw1, "a")
    folder = tmp_path / "checkout"
    folder.mkdir()
    for file in (gw1.file, gw1.policy_file, hosts_file(gw1)):
        shutil.copy(file, folder)
    return folder


def test_a_checkout_that_lacks_ones_own_change_by_texts_needs_consent(world, checkout):
    gw1 = world.gw1
    texts = {"policy.yaml": f"{gw1.policy_file.read_text()}# The tunnel's rules.\n"}
    world.config(gw1, "apply", file="", texts=texts, base=1, user="anna")
    world.run(6)
    (risk,) = world.config(gw1, "apply", file=str(checkout), user="anna", dry_run=True).risks
    assert risk == "the policy modifies or reverts changes of revision 2 by anna@gw1"


@pytest.mark.parametrize("is_policy", [False, True])
def test_a_checkout_that_lacks_ones_own_command_needs_consent(world, checkout, is_policy):
    gw1 = world.gw1
    add(world, gw1, "b")
    asked = {"user": "anna", "dry_run": True, "is_policy": is_policy}
    name = (gw1.policy_file if is_policy else gw1.file).name
    (risk,) = world.config(gw1, "apply", file=str(checkout / name), **asked).risks
    assert risk == "hosts.yaml modifies or reverts changes of revision 2 by anna@gw1"

    shutil.copy(checkout / "hosts.yaml", hosts_file(gw1))
    assert not world.config(gw1, "apply", file=str(gw1.file.with_name(name)), **asked).risks


def test_an_edit_that_is_based_on_an_older_revision_is_refused(world):
    editor = HostsEditor(world.gw1.paths, world.gw1.process.leader)
    base = editor.in_force()
    add(world, world.gw2, "a")
    edit = EntryEdit("hosts", "b", {"mac": "02:00:00:00:00:02"})
    with pytest.raises(RefusedError, match="based on revision 0"):
        world._finish(world.gw1, editor.apply(base, [edit], Asker(), []))
