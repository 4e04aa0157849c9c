"""Test how a gateway's hafw-leased depends on its gate.

In particular, the daemon exits if the gate that it writes is not the one that the kernel reads.
"""

import select
import socket
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

import cluster.leased.daemon
from cluster.gate import attachment as gate
from cluster.gate.watch import ROUND_NS
from cluster.leased.daemon import Leased, now_boottime_ns
from cluster.leased.realtime import GcSchedule
from hafw.base.ipc.messages import LeasedStatus, SyncBeacon, encode
from hafw.base.process.instance import claim_instance
from hafw.base.process.logs import configure_logs
from hafw.features.network.node_setup import prepare_node, teardown_node
from hafw.lab.timeouts import IdleTimeout
from hafw.runtime.clients.client import LocalClient
from tests.support.gate_env import built_net
from tests.support.inherited_config import start_given

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]
SEEN_S = 10.0


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    folder = tmp_path_factory.mktemp("keys")
    (folder / "gw1").mkdir()
    key = folder / "gw1" / "lease.key"
    key.write_bytes(bytes(32))
    key.chmod(0o600)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HAFW_ETC_ROOT", str(folder))
        patch.setenv("HAFW_LIB_ROOT", str(folder / "lib"))
        yield from built_net(tmp_path_factory)


@pytest.fixture
def leased(net):
    """Start the hafw-leased of gw1 and wait until it answers."""
    with net.inside("gw1"):
        prepare_node(net.config, "gw1")
        argv = (
            sys.executable,
            "-m",
            "cluster.leased.daemon",
            "--node",
            "gw1",
            "--config",
            str(net.file),
        )
        process = start_given(argv, net.file, stderr=subprocess.PIPE, text=True)
        try:
            patience = IdleTimeout(30)
            while not isinstance(LocalClient(net.paths("gw1")).ask_leased(), LeasedStatus):
                assert not patience.is_over, "leased does not answer"
            yield process
        finally:
            if process.poll() is None:
                process.kill()
            process.communicate(timeout=90)
            teardown_node(net.config, "gw1")


LINKWATCH_S = 1.1
"""The kernel reports new interfaces up to a second late (net/core/link_watch.c)."""


def take_down(net):
    """Remove gw1's virtual MAC interfaces and gate pins while hafw-leased is running."""
    for device in ("hv7-lan", "hv7-wan"):
        net.ip("gw1", f"link del {device}")
    gate.forget_all(net.paths("gw1"))


def take_down_and_set_up(net):
    take_down(net)
    prepare_node(net.config, "gw1")


def remove_a_device(net):
    net.ip("gw1", "link del hv7-wan")


def unpin_a_program(net):
    (Path(net.paths("gw1").bpf) / "link-hv7-lan-in").unlink()


@pytest.mark.parametrize(
    ("damage", "said"),
    [
        (take_down, "is not the one that was opened"),
        (take_down_and_set_up, "is not the one that was opened"),
    ],
)
def test_without_its_gate_it_ends_with_the_reason(net, leased, damage, said):
    time.sleep(1.2)
    assert leased.poll() is None, "all is well so far"
    damage(net)
    _, words = leased.communicate(timeout=90)
    assert leased.returncode == 1
    last = words.strip().splitlines()[-1]
    assert last.startswith("hafw-leased: error: ")
    assert said in last
    assert "Traceback" not in words


@pytest.mark.parametrize(
    ("damage", "why"),
    [(remove_a_device, "hv7-wan is missing"), (unpin_a_program, "hv7-lan has no gate")],
)
def test_a_device_that_is_gone_or_bare_is_why_it_cannot_forward(net, leased, damage, why):
    def unfit():
        answer = LocalClient(net.paths("gw1")).ask_leased(SEEN_S)
        assert isinstance(answer, LeasedStatus), answer
        return "; ".join(answer.unfit)

    assert why not in unfit()
    damage(net)
    patience = IdleTimeout(SEEN_S)
    while why not in unfit():
        assert not patience.is_over, unfit()
    time.sleep(2 * ROUND_NS / 1e9)
    assert leased.poll() is None, "it votes on, and may be the only one there"


@pytest.mark.parametrize("awaited", [False, True])
def test_beacon_wakes_a_gateway_only_while_a_gate_waits_for_it(net, monkeypatch, *, awaited):
    """The test drives the loop itself, and records which descriptors have ended each wait."""
    woken_by = []

    def wait(*arguments):
        ready = select.select(*arguments)
        woken_by.append(ready[0])
        return ready

    monkeypatch.setattr(cluster.leased.daemon, "select", SimpleNamespace(select=wait))
    monkeypatch.setattr(cluster.leased.daemon, "awaits_syncd", lambda _groups: awaited)
    paths, slow = net.paths("gw1"), net.config.lease.model_copy(update={"heartbeat_ms": 1000})
    config = net.config.model_copy(
        update={
            "lease": slow, "sync": net.config.sync.model_copy(update={"beacon_ms": 1000}),
        }
    )  # fmt: skip
    beacon = SyncBeacon(synced={3: True}, reasons={}, applied=[], stale_entries=0)
    with net.inside("gw1"):
        prepare_node(config, "gw1")
        with claim_instance(paths, "leased"):
            leased = Leased(config, "gw1", configure_logs("leased", "gw1"))
            collector = GcSchedule(now_boottime_ns())
            try:
                settled = time.monotonic() + LINKWATCH_S
                while time.monotonic() < settled:
                    leased._iterate(collector)  # Consume the events from startup.
                with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as syncd:
                    for _ in range(3):
                        syncd.sendto(encode(beacon), str(paths.leased_socket))
                        leased._iterate(collector)
                        assert leased._core.view.beacon == beacon, "it waits for no further turn"
                        leased._core.view.beacon = None
                        assert (leased._local.socket.fileno() in woken_by[-1]) == awaited
            finally:
                leased.close()
        teardown_node(config, "gw1")
