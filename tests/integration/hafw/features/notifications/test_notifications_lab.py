"""Test that a real cluster reports its faults once, while another receiver hangs."""

import json
import os
import signal
from contextlib import ExitStack

import pytest

from hafw.lab.drills.machine_faults import MachineFaults
from hafw.lab.files import lab_directory
from hafw.lab.namespaces import call_in, namespace_of
from tests.support.commands import hafwctl, well
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.waiting import wait_for
from tests.support.webhook import webhook

pytestmark = [
    pytest.mark.integration,
    pytest.mark.system,
    pytest.mark.timeout(400),
    pytest.mark.early,
]

SERVER = "198.51.100.10"
SETTINGS = f"""
lease: {{heartbeat_ms: 100, lease_ms: 1000}}
notify:
  slow: {{webhook: "http://{SERVER}:8099/hang"}}
  chat: {{webhook: "http://{SERVER}:8099/s3cret"}}
"""


@pytest.fixture
def site(lab_alone, tmp_path):
    with own_lab(tmp_path, SETTINGS) as lab, ExitStack() as stack:
        server = call_in(
            namespace_of("server"), lambda: stack.enter_context(webhook(SERVER, 8099))
        )
        yield Site(lab), server


def senders(server, event, code=""):
    return [
        message["sender"]
        for message in server.messages
        for notice in message["events"]
        if (notice["event"], notice["code"]) == (event, code)
    ]


def test_a_failover_and_then_the_loss_of_the_majority_are_reported(site):
    cluster, server = site
    active = cluster.active()
    backup = cluster.backup()
    log = lab_directory() / f"{backup}.hafwd.log"
    wait_for("the BACKUP's hafwd knows the holder", lambda: "holder_learnt" in log.read_text(), 20)
    well("notify", "test", "chat", "--node", backup)
    assert senders(server, "test") == [backup]

    cluster.lab.silence(active)
    assert wait_for("the failover", lambda: senders(server, "failover"), 20) == [backup]
    cluster.lab.silence("wit")
    assert wait_for("the outage", lambda: senders(server, "raised", "no_majority"), 45) == [backup]


@pytest.mark.long
def test_the_backup_stands_in_and_nothing_is_sent_twice(site):
    cluster, server = site
    active = cluster.active()
    backup = cluster.backup()
    server.status_for = lambda message: 503 if message["sender"] == active else 200
    refused = hafwctl("notify", "test", "chat", "--node", active, "--json")
    assert refused.returncode == 1
    assert json.loads(refused.stdout)["receivers"][0]["error"] == "HTTP status 503"

    disks = MachineFaults(cluster.lab)
    disks.shrink_disk("wit")
    disks.fill_disk("wit")
    wait_for("the BACKUP's turn", lambda: senders(server, "raised", "disk_full"), 90)
    disks.free_disks()
    wait_for("the warning", lambda: "notification_fails" in hafwctl("status", "--json").stdout, 40)
    assert "s3cret" not in hafwctl("status", "--json").stdout

    # A new hafwd must wait for the receipts before it retries, and know what it has to clear.
    server.status_for = lambda message: 200
    os.kill(cluster.lab.pids(active)["hafwd"], signal.SIGKILL)
    assert wait_for("the end", lambda: senders(server, "cleared", "disk_full"), 120) == [active]
    assert senders(server, "raised", "disk_full") == [backup]
