"""The adapters of released names behave as a program written for 17b8730 expects."""

import struct
import subprocess
import sys
from collections import Counter
from importlib import import_module

import pytest

from cluster.lease.events import OwnFaults
from hafw.old_names import read_aliases


def run_python(*arguments):
    return subprocess.run([sys.executable, *arguments], capture_output=True, text=True, check=True)


@pytest.mark.parametrize(
    "statement",
    [
        "from cluster.gate import GateReader",  # A module that became a package.
        "from cluster import bpf_asm",  # A module that moved.
        "from sync.ctnetlink import CtEvent, build_dump",  # A module that was split.
        "from hafw.node.status.document import merge",  # A package that moved.
        "import hafw.policy.tables.nat; hafw.policy.tables.nat.__name__",
    ],
)
def test_a_fresh_interpreter_imports_a_released_name(statement):
    run_python("-c", statement)


def test_an_unknown_name_is_still_an_error():
    for module in read_aliases():
        assert not hasattr(import_module(module), "never_released"), module
    with pytest.raises(ModuleNotFoundError):
        import_module("hafw.node.never_released")


@pytest.mark.parametrize(
    "module",
    [
        "hafw.node.setup",
        "hafw.node.machine.setup",
        "hafw.node.machine.removal",
        "hafw.node.roles.daemon",
        "hafw.policy.worker",
    ],
)
def test_an_older_hafwd_can_start_its_workers(module):
    assert "--node" in run_python("-m", module, "--help").stdout


def test_the_daemons_do_not_read_the_alias_table():
    daemons = "hafw.node.daemon, cluster.leased.daemon, cluster.raft.daemon, sync.daemon"
    program = f"import hafw.old_names as o, {daemons}; print(o.read_aliases.cache_info().currsize)"
    assert run_python("-c", program).stdout == "0\n"


def test_links_are_parsed_into_the_released_fields():
    carrier = import_module("cluster.carrier")
    body = struct.pack("=BxHiII", 0, 1, 2, 0x11043, 0) + struct.pack("=HH8s", 9, 3, b"lan0")
    message = struct.pack("=IHHII", 16 + len(body), 16, 0, 0, 0) + body
    assert carrier.parse_links(message) == ([carrier.LinkSeen(2, "lan0", True)], False)


def test_the_local_socket_returns_raw_datagrams(tmp_path):
    local = import_module("cluster.leased_io").LocalSocket(tmp_path / "s", Counter())
    assert local.send(b"\xff", str(tmp_path / "s"))
    assert local.receive() == [(b"\xff", str(tmp_path / "s"))]
    local.close()


def test_segments_down_is_an_event_that_the_lease_core_takes():
    event = import_module("cluster.lease_types").SegmentsDown(names=frozenset({"lan"}))
    assert event == OwnFaults(dead=frozenset({"lan"}))
