"""Test revisions that change the key `quorum`, or only its spelling."""

from contextlib import closing

import pytest

from tests.support.revision_world import OLD, World

OLD_KEYS = f"{OLD}lease: {{two_node_fallback: true, lone_takeover: true}}\n"
NEW_KEY = f"{OLD}quorum: take-over\n"


@pytest.fixture
def world(tmp_path, monkeypatch):
    with closing(World(tmp_path, monkeypatch, OLD_KEYS)) as world:
        yield world


def test_the_new_spelling_restarts_no_process(world):
    processes = [node.process for node in world.nodes.values()]
    world.gw1.edit(NEW_KEY)
    result = world.config(world.gw1, "apply")
    world.run(10)
    assert (result.changes, result.restart) == ([], [])
    assert world.gw2.file.read_text() == NEW_KEY
    assert [node.process for node in world.nodes.values()] == processes


def test_apply_warns_if_older_keys_override_the_majority(world):
    world.gw1.edit(f"{OLD_KEYS}quorum: majority\n")
    [warning] = world.config(world.gw1, "apply", dry_run=True).warnings
    assert "remove lease.two_node_fallback and lease.lone_takeover" in warning
