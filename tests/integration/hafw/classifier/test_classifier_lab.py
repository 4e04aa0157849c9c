"""Test how hafwd supervises hafw-classd.

hafwd starts the daemon, reports its state, leaves it running, kills it if it hangs, and stops it.
"""

import json
import os
import signal
import socket
import subprocess

import pytest

from hafw.base.process.instance import running_pid
from hafw.classifier.protocol import ClassdReport
from hafw.kernel.netns import entered
from hafw.runtime.clients import api
from hafw.runtime.clients.client import Unavailable, ask_hafwd
from tests.support.commands import HAFWCTL
from tests.support.network import run
from tests.support.own_lab import FOLDER
from tests.support.policy_namespaces import FAMILY, SERVER
from tests.support.waiting import wait_15s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.long]
POLICY = """
zones: {lan: [lan], wan: [wan]}
classifiers: {a: {file: a.py, timeout_ms: 1000}}
rules: [{from: lan, action: accept, ask: a, owner: gw2}]
nat: {masquerade: [{from: lan, to: wan}]}
"""
CODE = """
from hafw.classifier.api import Accept
def classify(packet):
    return Accept(mark=int(packet.payload) + {})
"""


def apply(lab, file):
    command = [HAFWCTL, "config", "apply", file, "--yes", "--force", "--json"]
    return json.loads(subprocess.check_output(command, timeout=120))


def status(lab, node, table):
    reply = ask_hafwd(lab.paths(node), api.Status())
    return [] if isinstance(reply, Unavailable) else reply.result[table]


def counted(lab, counter, value):
    def has(node):
        rows = status(lab, node, "counters")
        return any((row["counter"], row["value"]) == (counter, value) for row in rows)

    wait_for(f"{counter} is {value}", lambda: all(map(has, lab.gateways)))


def judges(lab, text, bits):
    """Require that a flow in each family is classified, and that both gateways have its mark."""
    for family in (4, 6):
        with entered("hafw-server"):
            server = socket.socket(FAMILY[family], socket.SOCK_DGRAM)
        with entered("hafw-client"):
            client = socket.socket(FAMILY[family], socket.SOCK_DGRAM)
        with server, client:
            server.bind((SERVER[family], 0))
            server.settimeout(10)
            client.sendto(b"no number", server.getsockname())
            client.sendto(text, server.getsockname())
            came, source = server.recvfrom(99)
            assert came == text
            server.sendto(came, source)
        listing = ("conntrack", "-L", "-f", f"ipv{family}", "-m", f"{bits}/0xffff")
        wait_for("replicas", lambda c=listing: all(run(*lab.nsenter(n), *c) for n in lab.gateways))


def test_the_life_of_a_classifier(default_lab, tmp_path):
    lab, policy = default_lab, tmp_path / "policy.yaml"

    def pids(daemon):
        return [running_pid(lab.paths(node), daemon) for node in lab.gateways]

    policy.write_text(POLICY)
    try:
        for version in (1, 2):
            (tmp_path / "a.py").write_text(CODE.format(version))
            assert "no group has balance" in str(apply(lab, policy)["warnings"])
            counted(lab, "classifier_a_starts", version)
            judges(lab, b"10", 10 + version)
        wait_for("an alarm", lambda: "a.py:4: ValueError" in str(status(lab, "gw1", "alarms")))

        first = pids("classd")
        for pid in pids("hafwd"):
            os.kill(pid, signal.SIGKILL)
        judges(lab, b"20", 22)
        counted(lab, "classifier_a_starts", 2)
        assert pids("classd") == first

        os.kill(first[0], signal.SIGSTOP)
        os.kill(first[1], signal.SIGKILL)
        counted(lab, "classd_ended", 1)
        counted(lab, "classifier_a_starts", 1)
        assert "hafw-classd was down" in str(status(lab, "gw1", "alarms"))
        judges(lab, b"30", 32)
    finally:
        apply(lab, FOLDER / "policy.yaml")
    wait_for("classd is stopped", lambda: not any(pids("classd")))
    wait_for("no alarm", lambda: "class" not in str(status(lab, "gw1", "alarms")))


@pytest.mark.gate("daemons")
def test_a_new_classifier_is_ready_when_its_policy_is_loaded(default_lab, tmp_path):
    lab = default_lab
    paths = lab.paths(lab.gateways[-1])
    policy = tmp_path / "policy.yaml"
    (tmp_path / "a.py").write_text(f"import time\ntime.sleep(2)\n{CODE.format(1)}")
    try:
        for name in ("first", "second"):
            policy.write_text(
                POLICY.replace("{a:", f"{{{name}:").replace("ask: a", f"ask: {name}")
            )
            apply(lab, policy)
            assert ClassdReport.read(paths).counters.get(f"classifier_{name}_starts") == 1
    finally:
        apply(lab, FOLDER / "policy.yaml")
    wait_for("classd is stopped", lambda: not running_pid(paths, "classd"))
