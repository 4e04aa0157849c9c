"""Test that the running daemons have only the privileges that they need, as /proc shows them."""

import os
import signal
import socket
from contextlib import suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from hafw.base.process.instance import running_pid
from hafw.base.process.privileges import NOBODY_ID, Capability
from hafw.features.accounting.contract import AcctdReport
from hafw.kernel import bpf
from hafw.kernel.netns import entered
from hafw.lab.namespaces import namespace_of
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.waiting import wait_20s
from tests.support.web import fetch

pytestmark = pytest.mark.integration
KEPT = {
    ("gw1", "leased"): (Capability.NET_ADMIN, Capability.NET_RAW, Capability.IPC_LOCK),
    ("gw1", "syncd"): (Capability.NET_ADMIN, Capability.NET_RAW),
    ("gw1", "acctd"): (Capability.NET_ADMIN,),
    ("gw1", "raftd"): (),
    ("wit", "leased"): (Capability.IPC_LOCK,),
}


@pytest.fixture(scope="module")
def lab(lab_alone, tmp_path_factory):
    directory = tmp_path_factory.mktemp("privileges")
    more = "    balance: syn-owner\nlease: {heartbeat_ms: 100, lease_ms: 1000}\n"
    with own_lab(directory, more + f"accounting: {{folder: {directory}/log}}") as lab:
        wait_20s("hafw-acctd", lambda: AcctdReport.read(lab.paths("gw1")).at)
        yield lab


def status_of(directory):
    lines = Path(directory, "status").read_text().splitlines()
    return {name: value.split() for name, _, value in (line.partition(":") for line in lines)}


def children_of(pid):
    found = []
    for directory in Path("/proc").glob("[0-9]*"):
        try:
            status = status_of(directory)
        except OSError:
            continue
        if status["PPid"] == [str(pid)]:
            found.append(int(directory.name))
    return found


def open_files(pid):
    found = []
    for fd in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # It was closed meanwhile.
            found.append(os.readlink(fd))
    return found


@pytest.mark.parametrize(("node", "daemon"), KEPT)
def test_every_thread_has_only_what_the_daemon_needs(lab, node, daemon):
    wanted = [f"{sum(1 << capability for capability in KEPT[node, daemon]):016x}"]
    for thread in Path(f"/proc/{running_pid(lab.paths(node), daemon)}/task").iterdir():
        try:
            status = status_of(thread)
        except OSError:
            continue  # A thread for one dump has ended.
        assert "0" not in status["Uid"] + status["Gid"]
        assert status["Groups"] == []
        assert status["CapPrm"] == status["CapEff"] == status["CapBnd"] == wanted
        assert status["CapInh"] == status["CapAmb"] == ["0" * 16]
        assert status["NoNewPrivs"] == ["1"]


def test_the_first_scrape_starts_an_http_server_without_privileges(lab):
    def servers():
        found = []
        for pid in children_of(running_pid(lab.paths("gw1"), "hafwd")):
            with suppress(OSError):
                found += [pid] * (
                    b"hafw.node.web.server" in Path(f"/proc/{pid}/cmdline").read_bytes()
                )
        return found

    assert servers() == []
    with entered(namespace_of("gw1")):
        assert b"hafw_fit{" in fetch(HTTPConnection("::1", 7414, timeout=60), "/metrics").body
    [pid] = servers()
    status = status_of(f"/proc/{pid}")
    assert "0" not in status["Uid"] + status["Gid"]
    assert status["CapPrm"] == status["CapBnd"] == ["0" * 16]
    kinds = {name.partition(":")[0] for name in open_files(pid)}
    assert kinds <= {"socket", "pipe", "anon_inode", "/dev/null"}


def test_no_two_daemons_share_a_user_and_none_shares_that_of_classifiers(lab):
    pids = [running_pid(lab.paths(node), daemon) for node, daemon in KEPT if node == "gw1"]
    users = {int(status_of(f"/proc/{pid}")["Uid"][0]) for pid in pids}
    assert len(users - {0, NOBODY_ID}) == len(pids)


def test_keys_and_state_stay_roots(lab):
    paths = lab.paths("gw1")
    for path in (paths.run, paths.etc, paths.sync_key, paths.lib, paths.era, paths.voters):
        assert path.stat().st_uid == 0
    assert paths.run.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("daemon", ["leased", "syncd", "acctd"])
def test_a_root_helper_has_unix_sockets_only(lab, daemon):
    [helper] = children_of(running_pid(lab.paths("gw1"), daemon))
    lines = Path(f"/proc/{helper}/net/unix").read_text().splitlines()[1:]
    unix = {f"socket:[{line.split()[6]}]" for line in lines}
    assert {name for name in open_files(helper) if name.startswith("socket:")} <= unix


def test_the_programs_for_balance_are_attached(lab):
    node = Site(lab).active()

    def names(device):
        with entered(namespace_of(node)):
            found = bpf.query_tcx(socket.if_nametoindex(device), bpf.TCX_INGRESS, device)
        return " ".join(info.name for number, _ in found if (info := bpf.program_by_id(number)))

    link = next(iter(lab.config.nodes[node].links.values())).device
    wait_20s("the director's program", lambda: "hafw_dispatch" in names("hv1-lan"))
    wait_20s("the owner's program", lambda: bpf.ADMIT_NAME in names(link))


def test_a_daemon_whose_helper_is_killed_is_started_again(lab):
    cluster = Site(lab)
    paths = lab.paths(cluster.backup())
    before = running_pid(paths, "syncd")
    os.kill(*children_of(before), signal.SIGKILL)
    wait_20s("a new hafw-syncd", lambda: running_pid(paths, "syncd") not in (None, before))
    lab.wait_ready(60)  # It is synced only if hafw-leased reaches its new socket.
