"""Three real hafw-raftd in network namespaces, on two links.

A leader steps down after 120 ms without replies. So that other tests cause no elections, the
daemons have a raised priority, their own sessions (autogroups, sched(7)) and journals on tmpfs.
"""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress

import pytest

from cluster.raft.state import decode_state
from hafw.base.paths import NodePaths
from hafw.runtime.clients.client import Unavailable
from hafw.runtime.clients.raft import RaftClient
from tests.support.inherited_config import start_given
from tests.support.network import Port, bridge, namespaces, run
from tests.support.waiting import wait_15s as wait_for

CONFIG = """
name: rafttest
nodes:
  gw1:
    id: 1
    segments: {lan: {device: lan0, addresses: [192.0.2.1/24]}}
    links:
      sync0: {device: sync0, address: 203.0.113.1/25}
      sync1: {device: sync1, address: 203.0.113.129/25}
  gw2:
    id: 2
    segments: {lan: {device: lan0, addresses: [192.0.2.2/24]}}
    links:
      sync0: {device: sync0, address: 203.0.113.2/25}
      sync1: {device: sync1, address: 203.0.113.130/25}
  wit:
    id: 9
    role: witness
    links:
      sync0: {device: sync0, address: 203.0.113.9/25}
      sync1: {device: sync1, address: 203.0.113.137/25}
groups:
  main: {index: 1, vrid: 1, order: [gw1, gw2], vips: {lan: [192.0.2.254]}}
"""
KEY = bytes(range(32))
IDS = {"gw1": 1, "gw2": 2, "wit": 9}


class Member:
    """One raftd. `node` is the name it runs under, `place` the namespace it runs in."""

    def __init__(self, world, node, place, root):
        self._world, self.node, self.place, self.root = world, node, place, root
        self.process: subprocess.Popen[bytes] | None = None
        for folder in ("run", "lib", f"etc/{node}"):
            (root / folder).mkdir(parents=True, exist_ok=True)
        self.write_key(KEY)

    @property
    def environment(self):
        return {f"HAFW_{n.upper()}_ROOT": str(self.root / n) for n in ("run", "lib", "etc")}

    @property
    def folder(self):
        return self.root / "lib" / self.node / "raft"

    @property
    def config(self):
        return self._world.config

    @property
    def log(self):
        return (self.root / "raftd.log").read_text(errors="replace")

    def write_key(self, key):
        path = self.root / "etc" / self.node / "raft.key"
        path.write_bytes(key)
        path.chmod(0o600)

    def start(self):
        with (self.root / "raftd.log").open("ab") as log:
            self.process = start_given(
                ["nsenter", f"--net=/run/netns/{self._world.space(self.place)}",
                 "nice", "-n", "-10", sys.executable, "-m", "cluster.raft.daemon",
                 "--node", self.node, "--config", str(self._world.config)],
                self._world.config, os.environ | self.environment, stdout=log, stderr=log,
                start_new_session=True,
            )  # fmt: skip

    def stop(self, number=signal.SIGTERM):
        assert self.process is not None
        with suppress(ProcessLookupError):
            os.kill(self.process.pid, number)
        code = self.process.wait(10)
        self.process = None
        return code

    def _client(self):
        with pytest.MonkeyPatch.context() as patch:
            for name, value in self.environment.items():
                patch.setenv(name, value)
            return RaftClient(NodePaths(self.node))

    def status(self):
        answer = self._client().status(5.0)
        return None if isinstance(answer, Unavailable) else answer

    def must(self):
        """Return the member's status, and fail with its log if it does not answer."""
        status = self.status()
        assert status is not None, self.log
        return status

    def state(self):
        return decode_state(self.must().state)

    def counter(self, name):
        return self.must().counters.get(name, 0)

    def propose(self, command):
        return self._replied(self._client().propose(command))

    def agree(self, command):
        return self._replied(self._client().agree(command))

    @staticmethod
    def _replied(answer):
        assert not isinstance(answer, Unavailable), answer
        return answer


class World:
    def __init__(self, folder):
        self.folder = folder
        self.prefix = f"hafw-k{os.getpid()}-"
        self.config = folder / "cluster.yaml"
        self.config.write_text(CONFIG)
        self.members = {n: Member(self, n, n, folder / n) for n in ("gw1", "gw2", "wit")}

    def __getitem__(self, node):
        return self.members[node]

    def space(self, place):
        return self.prefix + place

    def start(self):
        for member in self.members.values():
            member.start()
        self.wait_agreed()

    def leader(self, among=None):
        """Return the leader's name if all of `among` agree and it is one of them, else None."""
        found = [m.status() for m in (among or list(self.members.values()))]
        names = {s.leader_id for s in found if s is not None}
        leads = {s.node_id for s in found if s is not None and s.role == "leader"}
        if None in found or names != leads or len(names) != 1 or names == {0}:
            return None
        return next(n for n, i in IDS.items() if i in names)

    def wait_agreed(self, among=None):
        """Wait until the members share one leader and one non-empty state, and return the
        leader.
        """
        of = among or list(self.members.values())

        def agreed():
            if self.leader(of) is None:
                return False
            states = {m.must().digest for m in of}
            return len(states) == 1 and bool(of[0].state().members)

        wait_for("one leader and one state", agreed)
        leader = self.leader(of)
        while leader is None:
            leader = self.leader(of)
        return leader

    def link(self, node, name, state):
        run("ip", "-n", self.space(node), "link", "set", name, state)


@contextmanager
def raft_world(folder):
    world = World(folder)
    hosts = {"gw1": 1, "gw2": 2, "wit": 9, "odd": 17}
    with ExitStack() as stack:
        stack.enter_context(namespaces(*map(world.space, ("sw", *hosts))))
        for member in world.members.values():
            run("mount", "-t", "tmpfs", "-o", "mode=755", "journals", member.root / "lib")
            stack.callback(subprocess.run, ["umount", "--lazy", member.root / "lib"])
        for link in (0, 1):
            ports = {}
            for place, host in hosts.items():
                address = f"203.0.113.{host + 128 * link}/25"
                ports[f"{place}-{link}"] = Port(world.space(place), f"sync{link}", [address])
            bridge(world.space("sw"), f"br{link}", ports)
        try:
            yield world
        finally:
            for member in world.members.values():
                if member.process is not None:
                    member.process.kill()
                    member.process.wait()
