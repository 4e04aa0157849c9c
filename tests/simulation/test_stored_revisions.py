"""Test that today's hafwd goes on where one of 0.12.0 has stopped: see tests/stored/README.md."""

import json
import shutil
import tarfile
from contextlib import closing, contextmanager, suppress
from itertools import count

import pytest

from hafw.ledger.files import PolicyStore
from hafw.ledger.revisions import read_revision, running_policy
from hafw.policy.sources import unpack
from tests.support.paths import ROOT
from tests.support.revision_world import NEW, NEW_POLICY, OLD, OLD_POLICY, World

SAMPLES = ROOT / "tests/stored/d3cd9bcf/simulated"
FIRST = OLD, OLD_POLICY
AGREED = f"{OLD}# Agreed.\n", f"{OLD_POLICY}# Agreed.\n"
LOCAL = NEW, f"{OLD_POLICY}# Only here.\n"
local_samples = pytest.mark.parametrize(
    ("name", "agreed"), [("local-at-first", FIRST), ("local", AGREED)], ids=["first", "later"]
)


@contextmanager
def stopped_world(directory, monkeypatch, name):
    """Yield a world with a sample's disks and kernels, in which no hafwd runs."""
    with closing(World(directory, monkeypatch)) as world:
        for node in world.nodes.values():
            node.stop()
        shutil.rmtree(directory)
        with tarfile.open(SAMPLES / f"{name}.tar.gz") as sample:
            for member in filter(tarfile.TarInfo.isfile, sample):
                (directory / member.name).parent.mkdir(parents=True, exist_ok=True)
                (directory / member.name).write_bytes(sample.extractfile(member).read())
        state = json.loads((directory / "world.json").read_text())
        for record in directory.glob("RUN/*/policy.json"):
            record.write_text(record.read_text().replace(state["root"], str(directory)))
        world.raft = tuple(state["raft"])
        for node in world.nodes.values():
            kernel = state["kernels"][node.name]
            node.kernel = kernel and tuple(kernel)
            node.booted_at = world.clock.now - state["uptime_s"]
        yield world


def start(world, *, boots):
    for node in world.nodes.values():
        node.stop(power=boots)
        world.later(0, node.start)
    world.run(8)


def running(node):
    return node.process.cluster.record.text, node.kernel[0]


def text_of(pack):
    return next(iter(unpack(pack).values()))


def stored(node):
    """Return the agreed files and the running policy, as hafwctl reads them."""
    revision = read_revision(node.paths)
    return (revision.text, text_of(revision.policy)), text_of(running_policy(node.paths))


@local_samples
@pytest.mark.parametrize("boots", [False, True])
def test_a_local_revision_stays_until_a_rollback(tmp_path, monkeypatch, name, agreed, boots):
    with stopped_world(tmp_path, monkeypatch, name) as world:
        gw1 = world.gw1
        if boots:
            gw1.paths.loaded_pack.unlink()
        assert stored(gw1) == (agreed, LOCAL[1])
        for power in (boots, True):
            start(world, boots=power)
            assert (running(gw1), running(world.gw2)) == (LOCAL, agreed)
            assert stored(gw1) == (agreed, LOCAL[1])
        assert [found.code for found in gw1.process.manager.conditions()] == [
            "revision_not_in_force"
        ]
        world.config(gw1, "rollback", local=True, number=read_revision(gw1.paths).number)
        world.run(8)
        start(world, boots=True)
        assert (world.in_force(), gw1.process.manager.conditions()) == (agreed, [])


@local_samples
def test_a_kill_during_the_migration_loses_neither_policy(tmp_path, monkeypatch, name, agreed):
    write = PolicyStore.write
    for allowed in count(1):
        with stopped_world(tmp_path / str(allowed), monkeypatch, name) as world:
            left = iter(range(allowed))
            with monkeypatch.context() as dying, suppress(StopIteration):
                dying.setattr(
                    PolicyStore, "write", lambda *given, left=left: (next(left), write(*given))
                )
                PolicyStore(world.gw1.paths).migrate()
            start(world, boots=True)
            assert (running(world.gw1), stored(world.gw1)[0]) == (LOCAL, agreed)
        if next(left, None) is not None:
            break
    assert allowed > 2


@pytest.mark.parametrize("ending", ["confirm", "rollback", "time", "boot"])
def test_a_running_trial_ends_as_it_would_have(tmp_path, monkeypatch, ending):
    with stopped_world(tmp_path, monkeypatch, "trial") as world:
        start(world, boots=False)
        assert world.in_force() == (NEW, NEW_POLICY)
        assert 90 < world.gw2.process.context.run(trial_left_s, world.gw2) < 110
        if ending == "boot":
            start(world, boots=True)
        elif ending == "time":
            world.run(110)
        else:
            world.config(world.gw2, ending)
        world.run(10)
        assert world.in_force() == ((NEW, NEW_POLICY) if ending == "confirm" else AGREED)


def trial_left_s(node):
    return node.process.manager.gateway.trial_left_s
