"""Test that a lease loop leaves time to the loops of other nodes on the same CPU."""

import os
import signal
import time
from pathlib import Path

import pytest

from cluster.leased.realtime import FIFO_PRIORITY, leave_realtime
from tests.support.site import Site
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timed, pytest.mark.gate("revisions")]


def test_a_loop_gives_up_its_cpu_before_it_has_read_a_backlog(default_lab):
    cluster = Site(default_lab)
    pids = default_lab.pids(cluster.backup())
    leased, port = pids["leased"], f":{default_lab.config.lease.port:04X}"

    def waiting_bytes():
        rows = map(str.split, Path(f"/proc/{leased}/net/udp").read_text().splitlines())
        return sum(int(row[4].split(":")[1], 16) for row in rows if row[1].endswith(port))

    cpus = os.sched_getaffinity(0)
    try:
        os.kill(pids["hafwd"], signal.SIGSTOP)
        os.kill(leased, signal.SIGSTOP)
        time.sleep(4)
        backlog = waiting_bytes()
        assert backlog > 100_000
        # This process stands for another node's loop, and looks at the backlog in each turn.
        os.sched_setaffinity(0, os.sched_getaffinity(leased))
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(FIFO_PRIORITY))
        os.kill(leased, signal.SIGCONT)
        deadline = time.monotonic() + 10
        while (left := waiting_bytes()) >= backlog and time.monotonic() < deadline:
            time.sleep(0.0001)  # Not a yield: the loop may wait for a thread that ranks lower.
        leave_realtime()
        assert backlog / 10 < left < backlog
        wait_for("the end of the backlog", lambda: waiting_bytes() < backlog / 10)
    finally:
        leave_realtime()
        os.sched_setaffinity(0, cpus)
        cluster.thaw()
    cluster.heal()
