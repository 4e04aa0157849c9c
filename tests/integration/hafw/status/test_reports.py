"""Test that three nodes exchange status reports over their links, without a shared /run.

Each hafwd receives the reports of the others, so every node can tell that their policies differ.
"""

import os
import signal
import subprocess
import sys

import pytest

from hafw.base.ipc.messages import ReportsReply, ReportsRequest
from hafw.base.paths import NodePaths
from hafw.ledger.revisions import store_local_revision
from hafw.policy.sources import Sources
from hafw.runtime.clients import api
from hafw.runtime.clients.client import Unavailable, ask_hafwd
from hafw.status.document import merge
from tests.support.hafwd_fixture import STUB
from tests.support.raft_fixture import raft_world
from tests.support.waiting import wait_15s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("features"), pytest.mark.timeout(600)]


@pytest.fixture
def world(tmp_path):
    with raft_world(tmp_path) as made:
        made.start()
        yield made


class Host:
    """A hafwd with the real hafw-raftd of a member. Its other daemons are stubs."""

    def __init__(self, world, member):
        self.member = member
        stubs = member.root / "stubs"
        stubs.mkdir()
        self.environment = os.environ | member.environment | {
            "HAFW_STUBS": str(stubs), "HAFW_BPF_ROOT": str(member.root / "bpf"),
        }  # fmt: skip
        self.process = subprocess.Popen(
            ["nsenter", f"--net=/run/netns/{world.space(member.place)}", sys.executable, str(STUB),
             "hafwd", "--node", member.node, "--config", str(member.config)],
            env=self.environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
        )  # fmt: skip

    def ask(self, monkeypatch, request):
        with monkeypatch.context() as patched:
            for name, value in self.member.environment.items():
                patched.setenv(name, value)
            reply = ask_hafwd(NodePaths(self.member.node), request, 5.0)
        if isinstance(reply, Unavailable):
            return {}
        assert reply.ok, reply.error
        return reply.result

    def apply_locally(self, monkeypatch, policy):
        sources = Sources(policy)
        sources.text(sources.policy)
        with monkeypatch.context() as patched:
            for name, value in self.member.environment.items():
                patched.setenv(name, value)
            text = self.member.config.read_text()
            store_local_revision(NodePaths(self.member.node), text, sources.packed(), is_live=True)
        self.process.send_signal(signal.SIGUSR2)

    def close(self):
        """Stop hafwd, which also stops its children."""
        self.process.terminate()
        self.process.wait(20)
        assert self.member.process is not None
        self.member.process.wait(20)


def reports(member, request):
    answer = member._client().reports(request)
    assert isinstance(answer, ReportsReply), answer
    return {said.node_id: said.report for said in answer.reports}


def test_each_raftd_passes_on_what_its_hafwd_says(world):
    for name, member in world.members.items():
        reports(member, ReportsRequest(f"of {name}".encode(), 1))
    everybody = {1: b"of gw1", 2: b"of gw2", 9: b"of wit"}
    for name, member in world.members.items():
        own = member.must().node_id
        others = {node: said for node, said in everybody.items() if node != own}
        wait_for(
            f"{name} has heard the others",
            lambda m=member, o=others: reports(m, ReportsRequest()) == o,  # type: ignore[misc]
        )
    world.wait_agreed()


def test_different_policies_are_seen_without_a_common_folder(world, monkeypatch):
    (world.folder / "policy.yaml").write_text("one\n")
    other = world.folder / "other.yaml"
    other.write_text("two\n")
    hosts = {name: Host(world, member) for name, member in world.members.items()}

    def policies(name):
        rows = hosts[name].ask(monkeypatch, api.Status()).get("reports", [])
        return {row["of"]: row["policy"] for row in rows if row["policy"]}

    def problems(name):
        document = merge("rafttest", [hosts[name].ask(monkeypatch, api.Status())])
        return [row["problem"] for row in document["problems"] if row["scope"] == "policy"]

    try:
        same = {"gw1": "hash of policy.yaml", "gw2": "hash of policy.yaml"}
        for name in hosts:
            wait_for(f"{name} knows both policies", lambda n=name: policies(n) == same, 60)  # type: ignore[misc]
            assert problems(name) == []
        hosts["gw2"].apply_locally(monkeypatch, other)
        for name in hosts:
            wait_for(f"{name} says that they differ", lambda n=name: bool(problems(n)))  # type: ignore[misc]
    finally:
        for host in hosts.values():
            host.close()
