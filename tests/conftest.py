"""Settings for all tests. The plugins select, distribute and repeat them."""

import compileall
import gc
import os
import signal
import sys
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import patch

import pytest
from hypothesis import HealthCheck, settings

from hafw.lab.files import pickup

pytest_plugins = [
    "tests.support.host_stalls",
    "tests.support.lab_lock",
    "tests.support.markers",
    "tests.support.memory_files",
]
settings.register_profile("hafw", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("hafw")
if settings().derandomize:  # CI=true
    # Hypothesis also draws constants from all imported source files. The examples would then
    # depend on which tests the worker has run before.
    patch("hypothesis.internal.conjecture.providers.is_local_module_file", lambda _: False).start()
os.environ["HAFW_SYSLOG"] = ""  # The daemons under test do not write to the machine's syslog.
os.environ["HAFW_MOVE_WINDOW_S"] = "0"  # Nor do they wait between moves.
ROOT = Path(__file__).resolve().parents[1]
sys.dont_write_bytecode = False
"""Without bytecode files, each process would rewrite the assertions of all test files again."""


def pytest_collection_finish():
    """Exempt the collected tests from garbage collection, which would pause tests for a second."""
    gc.freeze()


def pytest_sessionstart(session):
    """Compile the packages once, and restore the handler for Ctrl-C.

    The tests start hundreds of daemons. Where Python writes no bytecode, compiling takes half of
    each start.
    """
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:  # A shell's background job.
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if not hasattr(session.config, "workerinput"):
        for package in ("hafw", "cluster", "sync"):
            compileall.compile_dir(ROOT / package, quiet=1)


@pytest.fixture(scope="session", autouse=True)
def _no_pickup():
    """Keep TCP strict after a takeover, so that a connection without a replica breaks."""
    with pickup(allowed=False) if os.access("/run", os.W_OK) else nullcontext():
        yield


@pytest.fixture
def stable_descriptors():
    """Collect the garbage of earlier tests, for a test that counts or exhausts descriptors.

    A memory map owns a descriptor, which the collector would otherwise close at any moment.
    """
    gc.collect()


@pytest.fixture(scope="module", autouse=True)
def _environment_is_left_as_found():
    """Fail a module that changes HAFW_* variables, which would break later tests in its worker."""

    def ours():
        return {name: value for name, value in os.environ.items() if name.startswith("HAFW_")}

    before = ours()
    yield
    assert ours() == before
