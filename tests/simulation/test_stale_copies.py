"""Test which working copies of a revision `config apply` refuses as outdated."""

from contextlib import closing

import pytest

from hafw.base.errors import RefusedError
from hafw.revisions.edits import base_note
from tests.support.revision_world import NEW, OLD, OLD_POLICY, World

COMMENTED, OTHER_POLICY = f"# A comment.\n{OLD}", f"# A comment.\n{OLD_POLICY}"
NEWER_POLICY = f"{OTHER_POLICY}# A newer comment.\n"
SETTLED_S = 15


@pytest.fixture
def world(tmp_path, monkeypatch):
    with closing(World(tmp_path, monkeypatch)) as made:
        yield made


@pytest.fixture
def copy(tmp_path):
    (tmp_path / "copy").mkdir()
    return tmp_path / "copy/cluster.yaml"


def apply_copy(world, copy, cluster, policy):
    copy.write_text(cluster)
    copy.with_name("policy.yaml").write_text(policy)
    result = world.config(world.gw1, "apply", file=str(copy))
    world.run(SETTLED_S)
    return result


def apply_elsewhere(world, cluster, policy):
    world.gw2.edit(cluster, policy)
    world.config(world.gw2, "apply")
    world.run(SETTLED_S)


@pytest.mark.parametrize(
    ("newer", "edit"),
    [
        pytest.param((None, NEWER_POLICY), (COMMENTED, OTHER_POLICY), id="policy"),
        pytest.param((NEW, None), (OLD, f"# Another.\n{OTHER_POLICY}"), id="cluster"),
    ],
)
def test_a_copy_is_refused_if_only_its_unedited_file_is_outdated(world, copy, newer, edit):
    apply_copy(world, copy, OLD, OTHER_POLICY)
    apply_elsewhere(world, *newer)
    before = world.in_force()
    with pytest.raises(RefusedError, match=f"hafwctl config show --to {copy.parent}"):
        apply_copy(world, copy, *edit)
    assert world.in_force() == before


def test_an_outdated_copy_that_was_never_applied_is_refused(world, copy):
    base_note(copy).write_text(f"0\n{OLD}")  # As `config show --to` writes it.
    apply_elsewhere(world, NEW, None)
    with pytest.raises(RefusedError, match="--force"):
        apply_copy(world, copy, OLD, OLD_POLICY)


@pytest.mark.parametrize("newer", [(None, NEWER_POLICY), (NEW, None), (NEW, NEWER_POLICY)])
def test_a_copy_that_is_applied_again_unchanged_only_gets_a_warning(world, copy, newer):
    apply_copy(world, copy, OLD, OTHER_POLICY)
    apply_elsewhere(world, *newer)
    assert "reverts changes" in apply_copy(world, copy, OLD, OTHER_POLICY).warnings[0]
    assert world.in_force() == (OLD, OTHER_POLICY)
