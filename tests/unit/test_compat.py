"""The adapters of released names behave as a program written for 17b8730 expects."""

import struct
import subprocess
import sys
from collections import Counter
from importlib import import_module

import pytest

from cluster.lease.events import OwnFaults
from hafw._compat.aliases import ALIASES, aliases_of


@pytest.mark.parametrize("module", ALIASES)
def test_a_fresh_interpreter_imports_the_names(module):
    names = ", ".join(aliases_of(module))
    subprocess.run([sys.executable, "-c", f"from {module} import {names}"], check=True)


def test_an_unknown_name_is_still_an_error():
    for module in ALIASES:
        assert not hasattr(import_module(module), "never_released"), module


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
