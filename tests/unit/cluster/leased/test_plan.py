"""Test how hafw-leased gets a new configuration, from hafwd's client to the loaded plan."""

import socket
import subprocess
import sys
import threading
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

import pytest

from cluster.blocking_calls import BlockingCallExecutor
from cluster.health.upstream import UpstreamChecks, UpstreamPlan
from cluster.leased.meters import FirstCopy, LinkMeter
from cluster.leased.plan import LeasedPlan, PlanLoader
from hafw.base.ipc.local_socket import LocalSocket
from hafw.base.ipc.messages import ConfigureRequest, decode_leased, encode
from hafw.base.paths import NodePaths
from hafw.config.inherited import encode_cluster
from hafw.config.lease_changes import cluster_digest
from hafw.config.load import parse_cluster
from hafw.runtime.clients.configure import configure_leased
from tests.support.inherited_config import start_given

TEXT = """
name: plans
nodes:
  gw1:
    id: 1
    segments: {lan: {device: lan0, addresses: [192.0.2.1/24, "2001:db8::1/64"]}}
    links: {sync0: {device: sync0, address: 203.0.113.1/25}}
  gw2:
    id: 2
    segments: {lan: {device: lan0, addresses: [192.0.2.2/24, "2001:db8::2/64"]}}
    links: {sync0: {device: sync0, address: 203.0.113.2/25}}
  wit: {id: 9, role: witness, links: {sync0: {device: sync0, address: 203.0.113.9/25}}}
groups:
  a: {index: 1, vrid: 1, order: [gw1, gw2], vips: {lan: [192.0.2.254, "2001:db8::fe"]}}
  b:
    {index: 2, vrid: 2, order: [gw2, gw1], vips: {lan: [192.0.2.253]}, balance: syn-owner,
     upstream: {lan: {address: 192.0.2.9}}, routes: [{to: 10.0.0.0/8, via: 192.0.2.9}]}
checks:
  web: {tcp: {address: 192.0.2.9, port: 80}}
"""


def config(*replacements):
    text = TEXT
    for old, new in replacements:
        assert old in text
        text = text.replace(old, new)
    return parse_cluster(Path("cluster.yaml"), text)


FIRST = config()
SECOND = config(("192.0.2.253", "192.0.2.253, 192.0.2.252"))


@pytest.fixture
def paths(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    made = NodePaths("gw1")
    made.run.mkdir()
    return made


@contextmanager
def serving(paths, loader):
    """Answer on hafw-leased's socket as the daemon does."""
    counters, done = Counter[str](), threading.Event()
    local = LocalSocket(paths.leased_socket, decode_leased, counters)

    def serve():
        while not done.wait(0.002):
            for message, sender in local.receive():
                assert isinstance(message, ConfigureRequest)
                local.send(encode(loader.on_request(message.digest)), sender)
                loader.poll()

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
        local.close()


def first_loader():
    return PlanLoader(FIRST, "gw1", BlockingCallExecutor())


def test_configurations_are_taken_in_turn_and_again(paths):
    loader = first_loader()
    with serving(paths, loader):
        for wanted in (FIRST, SECOND, SECOND, FIRST, SECOND):
            assert configure_leased(paths, wanted).outcome == "running"
            assert loader.plan == LeasedPlan.from_config(wanted, "gw1")
            assert loader.digest == cluster_digest(wanted)
            assert not paths.leased_config.exists()


@pytest.mark.parametrize(
    "replacements",
    [
        [("name: plans", "name: other")],
        [("checks:", "lease: {lease_ms: 200}\nchecks:")],
        [("checks:", "sync: {beacon_ms: 50}\nchecks:")],
        [("checks:", "cpus: {lease: 0}\nchecks:")],
        [("id: 9", "id: 8")],
        [("sync0, address: 203.0.113.9/", "eth7, address: 203.0.113.9/")],
        [("index: 2", "index: 3")],
        [("vrid: 2", "vrid: 3")],
        [("device: lan0", "device: lan1")],
        [("index: 1, vrid: 1", "index: 1, vrid: 3"), ("index: 2, vrid: 2", "index: 2, vrid: 1")],
        [(', "2001:db8::fe"]', "]"), ("192.0.2.253", '192.0.2.253, "2001:db8::fe"')],
    ],
)
def test_what_needs_a_restart_is_refused_and_changes_nothing(paths, replacements):
    loader = first_loader()
    with serving(paths, loader):
        assert configure_leased(paths, config(*replacements)).outcome == "refused"
        assert loader.digest == cluster_digest(FIRST)
        assert configure_leased(paths, SECOND).outcome == "running"


def test_a_vip_may_pass_to_another_group_in_two_steps(paths):
    without = ("192.0.2.254, ", "")
    with serving(paths, first_loader()):
        for step in (config(without), config(without, ("192.0.2.253", "192.0.2.254"))):
            assert configure_leased(paths, step).outcome == "running"


def test_a_daemon_that_is_down_or_silent_is_told_apart(paths):
    assert configure_leased(paths, SECOND).outcome == "down"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as stopped:
        stopped.bind(str(paths.leased_socket))
        assert configure_leased(paths, SECOND, timeout_s=0.1).outcome == "failed"


@pytest.mark.parametrize(
    "content",
    [
        None,
        b"",
        b"[]",
        b"\xff",
        b'{"=": "Later"}',
        b'{"=": "x", "text": 1}',
        encode_cluster(FIRST),
    ],
    ids=lambda content: repr(content)[:20],
)
def test_a_missing_damaged_or_other_file_is_an_error(paths, content):
    loader, wanted = first_loader(), cluster_digest(SECOND)
    if content is not None:
        paths.leased_config.write_bytes(content)
    loader.on_request(wanted)
    assert loader.poll() is None
    reply = loader.on_request(wanted)
    assert reply.error
    assert reply.running == cluster_digest(FIRST)


def test_the_request_of_a_replaced_hafwd_is_not_taken_after_its_successor_has_asked(paths):
    loader = first_loader()
    paths.leased_config.write_bytes(encode_cluster(SECOND))
    loader.on_request(cluster_digest(SECOND))
    assert loader.on_request("").running == cluster_digest(FIRST)
    assert loader.poll() is None
    assert loader.digest == cluster_digest(FIRST)


def test_a_daemon_without_pydantic_computes_the_same_digests(tmp_path):
    (tmp_path / "cluster.yaml").write_text(TEXT)
    code = (
        "from cluster.lease.settling import files_digest\n"
        "from hafw.config.inherited import inherited_cluster\n"
        "from hafw.config.lease_changes import cluster_digest\n"
        "print(cluster_digest(inherited_cluster()), files_digest(inherited_cluster()))"
    )
    argv = [sys.executable, "-c", code]
    child = start_given(argv, tmp_path / "cluster.yaml", stdout=subprocess.PIPE, text=True)
    files = LeasedPlan.from_config(FIRST, "gw1").files_digest
    assert child.communicate()[0].split() == [cluster_digest(FIRST), str(files)]


def test_an_unchanged_upstream_check_keeps_its_state_in_another_place():
    failing, passing, new = (UpstreamPlan(1, at, at, "192.0.2.9", 10, 1) for at in "abc")
    checks = UpstreamChecks([failing, passing], 0)
    for now_ns in (0, 10):
        checks.answered(1, 1)
        checks.due(now_ns)
    assert checks.failing() == {(1, "a")}
    checks.replace([new, failing, passing], 15)
    checks.due(20)  # The reply to the ping in flight was not recognized.
    assert checks.failing() == {(1, "a")}
    checks.replace([passing], 25)
    assert not checks.failing()


def test_a_path_that_stays_keeps_its_statistics_and_a_new_one_is_awaited():
    meter = LinkMeter([("sync0", [2]), ("lan", [2])])
    meter.first(FirstCopy(2, 5, None), "sync0")
    meter.measure([("sync0", [2]), ("dmz", [2]), ("wan", [2])], {}, expected_ns=8)
    meter.first(FirstCopy(2, 6, None), "wan")

    def alive(now_ns):
        return {at.name: at.alive for at in meter.read(2, now_ns=now_ns, alive_ns=10)}

    assert alive(7) == {"sync0": True, "wan": True}
    assert alive(8) == {"sync0": True, "dmz": False, "wan": True}
