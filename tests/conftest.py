"""Settings for all tests: their tier, and which of them may run beside each other.

`make test` runs the tests without the marker `system`, and `make test-system` those with it."""

import compileall
import gc
import os
import re
import signal
import sys
from functools import cache
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from xdist.scheduler import LoadScopeScheduling

pytest_plugins = ["tests.support.durations", "tests.support.host_stalls"]
settings.register_profile("hafw", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("hafw")
os.environ["HAFW_SYSLOG"] = ""  # The daemons under test do not write to the machine's syslog.
ROOT = Path(__file__).resolve().parents[1]
sys.dont_write_bytecode = False
"""Without bytecode files, each process would rewrite the assertions of all test files again."""
SYSTEM_DIRECTORIES = ("tests/fuzz/", "tests/packaging/")
SYSTEM_MARKERS = {"alone", "online", "timed"}
SPLIT_DIRECTORIES = ("tests/integration/", "tests/simulation/test_lease", *SYSTEM_DIRECTORIES)
"""Here single tests take long enough to be scheduled one by one; elsewhere whole files are."""
DRILLS = "drills"
"""The scope of all files with this marker. The probes and checkers of a drill outrank the daemons.
Two drills leave a restarting daemon so little of two CPUs that it needs a minute to start."""
CLUSTER_FIXTURES = {"_lab_lock", "pair"}
CLUSTER_IMPORT = re.compile(
    r"^from tests\.support\.(\w+_lab|\w+_fixture|stub_node|syncd_\w+) import", re.MULTILINE
)
"""The helper modules that start hafw's daemons, in a lab or in a smaller cluster."""


@cache
def read(file):
    return (ROOT / file).read_text()


def is_system_test(item):
    """Return True if a test is of a kind that is too slow for `make test`."""
    file = item.nodeid.partition("::")[0]
    markers = {marker.name for marker in item.iter_markers()}
    if "smoke" in markers:
        return False
    if file.startswith("tests/integration/") and (
        CLUSTER_FIXTURES & set(item.fixturenames) or CLUSTER_IMPORT.search(read(file))
    ):
        return True
    return file.startswith(SYSTEM_DIRECTORIES) or bool(markers & SYSTEM_MARKERS)


@pytest.hookimpl(tryfirst=True)  # Before `-m` selects.
def pytest_collection_modifyitems(items):
    for item in filter(is_system_test, items):
        item.add_marker("system")


def pytest_collection_finish():
    """Exempt the collected tests from garbage collection, which would pause tests for a second."""
    gc.freeze()


class Scheduling(LoadScopeScheduling):  # type: ignore[misc]
    """An xdist scheduler that keeps tests with shared fixtures in one worker.

    In `SPLIT_DIRECTORIES`, other tests go to any free worker. Each worker is isolated by
    `tests/world`. Tests that need the machine's network go to the worker that has it, which runs
    them first. All drills go to one worker, also first, because together they take longest.
    """

    def _split_scope(self, nodeid):
        file = nodeid.partition("::")[0]
        if "pytest.mark.drills" in read(file):
            return DRILLS
        shares = re.search(r'scope="module"|\b(lab_alone|bare_lab|shared_lab)\b', read(file))
        return file if shares or not file.startswith(SPLIT_DIRECTORIES) else nodeid

    def _assign_work_unit(self, node):
        online = [scope for scope in self.workqueue if self._needs_network(scope)]
        fitting = [scope for scope in self.workqueue if scope not in online]
        fitting.sort(key=lambda scope: scope != DRILLS)
        if "--online" in node.gateway.spec.python:
            fitting = online or fitting
        if not fitting:
            node.shutdown()
            return
        self.workqueue.move_to_end(fitting[0], last=False)
        super()._assign_work_unit(node)

    def _needs_network(self, scope):
        return scope != DRILLS and "pytest.mark.online" in read(scope.partition("::")[0])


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


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config, log):
    wanted = config.getoption("dist") == "loadscope"
    return Scheduling(config, log) if wanted else None


@pytest.fixture(scope="module", autouse=True)
def _environment_is_left_as_found():
    """Fail a module that changes HAFW_* variables, which would break later tests in its worker."""

    def ours():
        return {name: value for name, value in os.environ.items() if name.startswith("HAFW_")}

    before = ours()
    yield
    assert ours() == before
