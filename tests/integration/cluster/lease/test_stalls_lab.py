"""Stop all processes of the resting ACTIVE gateway, and read what the nodes say afterwards."""

import json
import os
import re
import signal
import time
from contextlib import suppress

import pytest

from hafw.lab.files import lab_directory
from hafw.runtime.clients.raft import RaftClient
from hafw.status.log_events import ROUTINE_S
from tests.support.commands import hafwctl
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.waiting import wait_20s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300), pytest.mark.gate("generations")]


def history(*options):
    return hafwctl("cluster", "history", *options).stdout


def test_a_long_stall_is_named_once_the_node_resumes(lab_alone, tmp_path):
    with own_lab(tmp_path, "lease: {heartbeat_ms: 200, lease_ms: 1000}") as lab:
        cluster = Site(lab)
        active = cluster.active()
        backup = cluster.backup()
        time.sleep(ROUTINE_S)  # Until then, hafwd logs no condition.
        wait_for("a rest", lambda: cluster.leased(active).counters.get("rests_begun"))
        log = lab_directory() / f"{active}.hafwd.log"
        logged = len(log.read_text())
        raft = RaftClient(lab.paths(backup))
        try:
            for pid in lab.all_pids(active):
                with suppress(ProcessLookupError):  # A worker may have ended.
                    os.kill(pid, signal.SIGSTOP)
            stopped = time.monotonic()
            wait_for("the failover is recorded", lambda: b"is silent" in raft.status().state)
        finally:
            cluster.thaw()
        stalled_s = time.monotonic() - stopped

        stall = wait_for(history, lambda: re.search(rf"{active} stalled for (\d+)", history()))
        assert int(stall[1]) / 1000 == pytest.approx(stalled_s, abs=1)
        assert "damped" not in stall.string
        for node in lab.config.nodes:
            wait_for(f"{node} names it", lambda node=node: stall[0] in history("--node", node))
        wait_for("the cluster is healthy", lambda: hafwctl("status").returncode == 0)
        timers = json.loads(hafwctl("timers", "--json").stdout)
        assert [row["node"] for row in timers["stalls"] if row["lost_lease"]] == [active]
        assert timers["fitting_lease_ms"] > 1000 * stalled_s
        assert "stall_learnt" in log.with_name(f"{backup}.hafwd.log").read_text()
        said = log.read_text()[logged:]
        assert not re.search("peer_unreachable|link_unreachable|sync_links_cut", said), said
