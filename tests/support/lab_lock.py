"""The fixtures that keep the labs of different tests apart, as a plugin for all directories."""

import fcntl
from pathlib import Path

import pytest

from hafw.lab.lab import Lab


@pytest.fixture(scope="session")
def _lab_lock():
    """Hold the lock on the lab's names, because a machine can run only one lab."""
    with Path("/run/hafw-test-lab.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if Lab().state() is not None:
            pytest.fail("a lab is up on this machine; `hafwctl lab down` before the tests")
        yield
        Lab().down()


@pytest.fixture(scope="module")
def lab_alone(_lab_lock):
    """Ensure that no lab is up, and that no other test process starts one."""
    Lab().down()
    yield
    Lab().down()
