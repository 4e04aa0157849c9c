"""Test that hafw-roled takes another cluster.yaml without repeating or undoing what has stayed."""

from types import SimpleNamespace

import pytest
import structlog

from hafw.base.paths import NodePaths
from hafw.features.roles import daemon, routes
from hafw.features.roles.daemon import Roled
from tests.support.config_edits import edited
from tests.support.waiting import wait_for


class Gateway:
    """A hafw-roled with a fake gate and routing table. Its commands write to a file."""

    def __init__(self, tmp_path, monkeypatch):
        self.file, self.term, self.routes, self.removed = tmp_path / "ran", 7, set(), []
        gate = SimpleNamespace(term=lambda _: self.term, epoch=lambda _: 7, left_s=lambda _: 1)
        monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
        monkeypatch.setattr(daemon, "GateReader", SimpleNamespace(open=lambda _: gate))
        monkeypatch.setattr(daemon, "bind_local", lambda *_: None)
        monkeypatch.setattr(routes, "set_in_kernel", self.set_in_kernel)
        NodePaths("gw1").run.mkdir()
        log = structlog.wrap_logger(structlog.ReturnLogger())
        self.roled = Roled(self.config("", "10.1.0.0/16"), NodePaths("gw1"), log)

    def set_in_kernel(self, route, *, there):
        if not there and route.to in self.routes:
            self.removed.append(route.to)
        (self.routes.add if there else self.routes.discard)(route.to)
        return 0

    def config(self, names, *networks):
        commands = [
            {"run": f"echo {name}-$HAFW_ROLE >>{self.file}; [ {name} != bad ]"}
            for name in names.split()
        ]
        listed = [{"to": network} for network in networks]
        return edited({"groups.main.on_role": commands, "groups.main.routes": listed})

    def change(self, names, *networks):
        self.roled._follow(self.config(names, *networks))
        return self.ran()

    def ran(self):
        """Run the daemon's passes until it rests, and return the commands that have run."""
        roled = self.roled

        def rests():
            roled._update_routes(False)
            for commands in roled._lists:
                commands.turn()
            roled._drop_ended_lists()
            return not any(at.running for at in roled._record.sequences.values())

        self.file.write_text("")
        wait_for("the commands have ended", rests)
        return self.file.read_text().split()


@pytest.fixture
def gateway(tmp_path, monkeypatch):
    made = Gateway(tmp_path, monkeypatch)
    yield made
    for commands in made.roled._lists:
        commands.close()


def test_only_new_commands_run_and_all_run_for_the_next_role(gateway):
    assert gateway.change("a b") == ["a-ACTIVE", "b-ACTIVE"]
    assert gateway.change("a b") == []
    assert gateway.change("c a b") == ["c-ACTIVE"]
    assert gateway.change("b c") == []
    gateway.term = 0
    assert gateway.ran() == ["b-BACKUP", "c-BACKUP"]
    assert gateway.change("b d c") == ["d-BACKUP"]
    gateway.term = 9
    assert gateway.ran() == ["b-ACTIVE", "d-ACTIVE", "c-ACTIVE"]


def test_a_list_that_is_removed_runs_once_more_for_backup(gateway):
    for _ in range(3):
        assert gateway.change("a") == ["a-ACTIVE"]
        assert gateway.change("", "10.1.0.0/16") == ["a-BACKUP"]
        assert (gateway.roled._lists, gateway.roled._record.sequences) == ([], {})


def test_a_failure_stays_with_its_command(gateway):
    failures = gateway.roled._record.failures
    gateway.change("bad a")
    assert gateway.change("a b bad") == ["b-ACTIVE"]
    assert list(failures) == ["groups.main.on_role.2"]
    gateway.change("a")
    assert failures == {}


def test_only_the_routes_that_are_gone_are_removed(gateway):
    gateway.change("", "10.2.0.0/16", "10.1.0.0/16")
    gateway.change("", "10.3.0.0/16", "10.1.0.0/16")
    assert (gateway.routes, gateway.removed) == ({"10.1.0.0/16", "10.3.0.0/16"}, ["10.2.0.0/16"])
