"""For all tests: Hypothesis judges no test by the clock, which tells of the machine's load; what
is tested is compiled once; and which tests may run beside each other under `--dist loadscope`."""

import compileall
import os
import re
import signal
import sys
from functools import cache
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from xdist.scheduler import LoadScopeScheduling

settings.register_profile("hafw", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("hafw")
ROOT = Path(__file__).resolve().parents[1]
sys.dont_write_bytecode = False
"""Or each process would rewrite the assertions of all test files again."""


@cache
def read(file):
    return (ROOT / file).read_text()


class Scheduling(LoadScopeScheduling):  # type: ignore[misc]
    """Tests of a file that shares what it builds run in one process, all others where there is
    room. Each process is in a world of its own (`tests/world`); what needs the machine's network
    goes to the one that has it, which takes that first."""

    def _split_scope(self, nodeid):
        file = nodeid.partition("::")[0]
        shares = re.search(r'scope="module"|\b(lab_alone|bare_lab|shared_lab)\b', read(file))
        return file if shares else nodeid

    def _assign_work_unit(self, node):
        online = [scope for scope in self.workqueue if self._needs_network(scope)]
        fitting = [scope for scope in self.workqueue if scope not in online]
        if "--online" in node.gateway.spec.python:
            fitting = online or fitting
        if not fitting:
            node.shutdown()
            return
        self.workqueue.move_to_end(fitting[0], last=False)
        super()._assign_work_unit(node)

    def _needs_network(self, scope):
        return "pytest.mark.online" in read(scope.partition("::")[0])


def pytest_sessionstart(session):
    """Compile what is tested, once: hundreds of daemons start in these tests, and half of their
    start is that where Python is told not to write bytecode by itself. And Ctrl-C is heard."""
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
    """Or what a file leaves behind fails whichever test its process happens to get next."""

    def ours():
        return {name: value for name, value in os.environ.items() if name.startswith("HAFW_")}

    before = ours()
    yield
    assert ours() == before
