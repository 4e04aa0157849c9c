"""Test that hafwd's listeners open with the capabilities of hafwd.service, which labs use too."""

import errno
import subprocess
import sys
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from hafw.base.process.logs import log_listener_error
from hafw.base.process.privileges import Capability
from hafw.lab.unit import as_in_unit, unit_capabilities

pytestmark = [pytest.mark.integration, pytest.mark.quick]
LISTENERS = """
from hafw.features.providers.wire import NakListener
from hafw.features.roles.health_port import HealthListener
NakListener("lo", "02:00:00:00:00:01")
assert HealthListener([80], bool).listen() == {80: 0}
"""


def bounding_set(status):
    return int(status.partition("CapBnd:")[2].split()[0], 16)


def test_ports_below_1024_can_be_opened():
    subprocess.run(
        ["unshare", "--net", *as_in_unit(), sys.executable, "-c", LISTENERS], check=True
    )


def test_the_unit_has_every_capability_that_a_daemon_keeps():
    assert {capability.name.lower() for capability in Capability} <= set(unit_capabilities())


def test_other_capabilities_are_gone():
    status = subprocess.check_output([*as_in_unit(), "cat", "/proc/self/status"], text=True)
    kept = bounding_set(status)
    assert kept.bit_count() <= len(unit_capabilities())
    assert kept != bounding_set(Path("/proc/self/status").read_text())


@pytest.mark.parametrize(
    ("code", "lines"), [(errno.EACCES, 1), (errno.EADDRINUSE, 1), (errno.ENODEV, 0)]
)
def test_an_error_is_logged_unless_the_interface_is_gone(code, lines):
    with capture_logs() as logged:
        assert log_listener_error("NAKs", "wan0", OSError(code, "reason")) == bool(lines)
    assert [line["event"] for line in logged] == ["listener_failed"] * lines
