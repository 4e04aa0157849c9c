"""A pytest plugin that distributes tests over xdist's workers, the longest first."""

import re
from collections import Counter
from functools import cache

import pytest
from xdist.scheduler import LoadScopeScheduling

from tests.support.durations import stored_s
from tests.support.levels import CI, GATE, GATE_PARTS
from tests.support.tiers import source_of

SPLIT_DIRECTORIES = ("tests/integration/", "tests/packaging/", "tests/simulation/test_lease")
"""Here single tests take long enough to be scheduled one by one; elsewhere whole files are."""
SHARED_FIXTURE = re.compile(r'scope="module"|\b(lab_alone|(bare|default|shared)_lab|afresh)\b')
DRILLS = "drills"
"""The scope of all files with this marker. The probes and checkers of a drill outrank the daemons.
Two drills leave a restarting daemon so little of two CPUs that it needs a minute to start."""


@cache
def scope_of_file(file):
    """Return the scope that all tests of a file share, or "" if they may run apart."""
    if "pytest.mark.drills" in source_of(file):
        return DRILLS
    is_split = file.startswith(SPLIT_DIRECTORIES) and not SHARED_FIXTURE.search(source_of(file))
    return "" if is_split else file


@cache
def mentions(scope, text):
    return scope != DRILLS and text in source_of(scope.partition("::")[0])


class Scheduling(LoadScopeScheduling):
    """A scheduler that keeps tests with shared fixtures in one worker.

    Each worker is isolated by `tests/world`. Tests that need the machine's network go to the
    worker that has it, which runs them first. The users of the shared lab come last, so that no
    other test removes that lab between them.
    """

    _ranks = None

    def _split_scope(self, nodeid):
        return scope_of_file(nodeid.partition("::")[0]) or nodeid

    def _assign_work_unit(self, node):
        self._ranks = self._ranks or self._rank_scopes()
        fitting = [scope for scope in self.workqueue if not mentions(scope, "pytest.mark.online")]
        if "--online" in (node.gateway.spec.python or ""):
            fitting = sorted(set(self.workqueue) - set(fitting)) or fitting
        if not fitting:
            node.shutdown()
            return
        self.workqueue.move_to_end(min(fitting, key=self._ranks.get), last=False)
        super()._assign_work_unit(node)

    def _rank_scopes(self):
        """Return a sort key for each scope. The lowest runs first."""
        case_counts = Counter(nodeid.partition("[")[0] for nodeid in self.collection)
        level = GATE if self.config.getoption("part") in GATE_PARTS else CI
        seconds = Counter()
        for nodeid in self.collection:
            function = nodeid.partition("[")[0]
            seconds[self._split_scope(nodeid)] += stored_s(function, level) / case_counts[function]
        return {
            scope: (scope != DRILLS, mentions(scope, "shared_lab"), -seconds[scope])
            for scope in seconds
        }


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config, log):
    wanted = config.getoption("dist") == "loadscope"
    return Scheduling(config, log) if wanted else None
