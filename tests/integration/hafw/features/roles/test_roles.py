"""Test that routes and commands follow the role, and end with the lease whichever daemon fails."""

import os
import signal
import subprocess
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from hafw.base.process.instance import process_state, running_pid
from hafw.features.roles.daemon import HUNG_S, REPAIR_S
from hafw.runtime.clients import api
from hafw.runtime.clients.client import Unavailable, ask_hafwd
from tests.support.commands import hafwctl
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.waiting import wait_15s as wait_for

pytestmark = pytest.mark.integration
KEYS = """\
    addresses: [{address: 10.88.0.1/32}, {address: "fd00:88::1/128", device: wan}]
    routes:
      - {to: 10.88.1.0/24, via: 192.0.2.20, source: 10.88.0.1}
      - {to: "fd00:88:1::/64", via: "2001:db8:1::20"}
      - {to: 10.88.2.0/24, device: lan, table: 1000, metric: 7}
      - {to: "fd00:88:2::/64", device: lan}
      - {to: 10.88.0.0/16}
      - {to: "fd00:88::/32"}
      - {to: 10.89.0.0/24, device: late0}
      - {to: 0.0.0.0/0, via: 198.51.100.10}
      - {to: "::/0", via: "2001:db8:2::10"}
    on_role:
      - run: >-
          echo $HAFW_ROLE $HAFW_EPOCH $HAFW_GROUP $(ip route show table all proto 104 | grep -c 88)
          >>FOLDER/$HAFW_NODE
      - {run: "id -un; exit 3", user: nobody, when: active}
      - {run: "trap '' TERM; sleep 600 & echo $! >FOLDER/$HAFW_NODE.pid; wait", when: active,
         timeout_s: 600}
lease: {heartbeat_ms: 50, lease_ms: 400}
damping: {losses: 0}
"""
AT_ONCE_S = 2
"""One lease, plus a margin for a busy machine."""


class RoleSite(Site):
    def __init__(self, lab, folder):
        super().__init__(lab)
        self.folder = folder

    def told(self, node):
        file = self.folder / node  # The first command creates it.
        return [line.split() for line in file.read_text().splitlines()] if file.exists() else []

    def has(self, node):
        """Return how many of the role's two addresses and six routes the node has."""
        shown = self.tried(node, "ip -o address; ip route show table all proto 104").stdout
        return sum("10.88." in line or "fd00:88:" in line for line in shown.splitlines())

    def command_runs(self, node):
        """Return True if the last command lives. One with a pending SIGKILL never runs again."""
        with suppress(OSError, ValueError):
            pid = int((self.folder / f"{node}.pid").read_text())
            pending = Path(f"/proc/{pid}/status").read_text().partition("ShdPnd:")[2].split()[0]
            is_killed = int(pending, 16) & 1 << (signal.SIGKILL - 1)
            state = process_state(pid)
            return state is not None and state[0] != "Z" and not is_killed
        return False

    def pid(self, node, daemon):
        return running_pid(self.lab.paths(node), daemon)

    def restart(self, node, daemon):
        os.kill(old := self.pid(node, daemon), signal.SIGKILL)
        wait_for(f"another {daemon}", lambda: self.pid(node, daemon) not in (None, old))

    @contextmanager
    def frozen(self, node, *daemons):
        pids = [self.pid(node, daemon) for daemon in daemons]
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGCONT)

    def swap(self):
        self.move(self.backup(), "--node", self.active())

    def says(self, node, words):
        return words in hafwctl("status", "--node", node, "--json").stdout

    def wait_backup(self, node, timeout_s=AT_ONCE_S):
        wait_for(
            f"{node} is told BACKUP",
            lambda: [line[0] for line in self.told(node)[-1:]] == ["BACKUP"],
            timeout_s,
        )
        assert not self.has(node)
        assert not self.command_runs(node)

    def wait_active(self):
        node = self.active()
        wait_for(f"{node} has come to its last command", lambda: self.command_runs(node))
        assert self.has(node) == 8
        return node


@pytest.fixture(scope="module")
def built(lab_alone, tmp_path_factory):
    folder = tmp_path_factory.mktemp("roles")
    with own_lab(folder, KEYS.replace("FOLDER", str(folder))) as lab:
        yield RoleSite(lab, folder)


@pytest.fixture
def site(built):
    """Yield the healed lab, and check the role changes after the test.

    The roles must alternate, each must be reported after its routes, and no epoch may repeat.
    """
    built.heal()
    yield built
    epochs = []
    for node in built.gateways:
        told = built.told(node)
        # A node can win the group before its hafw-roled has started.
        first_place = 1 if told and told[0][0] == "ACTIVE" else 0
        for place, (role, epoch, group, routes) in enumerate(told, first_place):
            assert (role, routes) == [("BACKUP", "0"), ("ACTIVE", "6")][place % 2]
            assert group == "main"
            epochs += [epoch] * (place % 2)
    assert len(epochs) == len(set(epochs))


def test_each_is_told_at_start_and_what_fails_is_said(site):
    node = site.wait_active()
    site.wait_backup(site.backup(), 15)  # Its hafw-roled may still be starting.
    assert site.told(node)[-1][1] == str(site.epoch(node))
    assert site.pid("wit", "roled") is None
    assert site.says(node, "on_role.1: the command for ACTIVE ended with exit code 3: nobody")
    assert site.says(node, "routes.6: the route to 10.89.0.0/24 on late0 cannot be added: No such")
    script = "ip tuntap add late0 mode tun; ip link set late0 up; ip route flush proto 104"
    assert site.execute(node, "sh", "-ec", script)[0] == 0
    wait_for("all is put back", lambda: site.has(node) == 8 and not site.says(node, "late0"))
    assert site.leased(site.backup()).unfit == []  # Though it has no default route.


def test_a_move_leaves_the_systems_own_routes(site):
    node = site.wait_active()
    own = {"10.88.1.0/24": "192.0.2.10", "fd00:88:1::/64": "2001:db8:1::10"}

    def by_own(name):
        found = (site.execute(name, "ip", "route", "get", to.partition("/")[0])[1] for to in own)
        return [f"via {via} " in route for via, route in zip(own.values(), found, strict=True)]

    for name in site.gateways:
        for to, via in own.items():
            assert site.execute(name, "ip", "route", "append", to, "via", via)[0] == 0
    site.swap()
    site.wait_backup(node)
    assert (by_own(node), by_own(site.wait_active())) == ([True, True], [False, False])


def test_restarts_of_hafwd_and_syncd_disturb_nothing(site):
    node = site.wait_active()
    told, epoch = site.told(node), site.epoch(node)
    assert (
        site.execute("client", "ping", "-c2", "-i0.1", "198.51.100.10")[0] == 0
    )  # To be recovered.
    monitor = site.lab.spawn(node, ["ip", "monitor", "route", "address"], stdout=subprocess.PIPE)
    site.restart(node, "hafwd")
    wait_for(  # Two starts in a row could leave hafw-syncd silent until the group moves.
        "hafwd supervises again",
        lambda: not isinstance(ask_hafwd(site.lab.paths(node), api.Status()), Unavailable),
    )
    site.restart(node, "syncd")
    wait_for("a new epoch", lambda: site.epoch(node) > epoch)
    time.sleep(REPAIR_S)
    monitor.terminate()
    changes = monitor.communicate()[0]
    assert b"10.88." not in changes
    assert b"fd00:88:" not in changes
    assert (site.wait_active(), site.told(node)) == (node, told)


def test_all_ends_with_the_lease_of_frozen_daemons(site):
    node = site.wait_active()
    with site.frozen(node, "hafwd", "leased"):
        site.wait_backup(node)
        assert site.wait_active() != node


def test_a_killed_roled_takes_its_command_along_and_repeats_nothing(site):
    node = site.wait_active()
    told = site.told(node)
    site.restart(node, "roled")
    wait_for("it is said", lambda: site.says(node, "was killed when hafw-roled ended"))
    assert (site.command_runs(node), site.told(node), site.has(node)) == (False, told, 8)
    with site.frozen(node, "hafwd"):  # Or the next hafw-leased may win the group back.
        os.kill(site.pid(node, "leased"), signal.SIGKILL)
        site.wait_backup(node)


def test_the_kernel_ends_the_command_if_all_are_frozen(site):
    node = site.wait_active()
    with site.frozen(node, "hafwd", "roled", "leased"):
        wait_for("it is killed", lambda: not site.command_runs(node), HUNG_S + AT_ONCE_S)
    site.wait_backup(node, 15)


@pytest.mark.long
def test_flapping(site):
    for _ in range(10):
        site.swap()
    site.wait_active()
    site.wait_backup(site.backup())


@pytest.mark.long
def test_what_an_earlier_file_asked_for_is_undone(site):
    node = site.wait_active()
    file = site.lab.config_file
    text = file.read_text()
    file.write_text(text[: text.index("\n    addresses:")] + text[text.index("\nlease:") :])
    site.restart(node, "hafwd")
    site.wait_backup(node, 15)
    wait_for("hafw-roled is gone", lambda: site.pid(node, "roled") is None)
    assert site.active() == node
