"""A pytest plugin that puts each test into exactly one tier, and selects by tier and by level.

docs/internals/testing.md describes both. The level says when a test runs, and the tier says what
may run beside it. Stored durations only choose between `make test` and `make test-system`, and CI
runs both. A test without a stored duration counts as quick.
"""

import re
from collections import Counter
from functools import cache

import pytest

from tests.support import durations
from tests.support.levels import CI, GATE_PARTS, SOAK, file_may_be_in, part_of
from tests.support.paths import ROOT

TIERS = ("quick", "smoke", "computing", "parallel", "timed", "alone", "long")
FUNCTION_S_MAX = 0.7
"""The tier `quick` has as many cases of a unit test or simulation as fit into this time."""
KERNEL_FILE_S_MAX = 4.0
"""The tier `quick` has the files of kernel tests that take at most this long."""
COMPUTING_DIRECTORIES = ("tests/fuzz/", "tests/simulation/")
CLUSTER_FIXTURES = {"_lab_lock", "pair"}
CLUSTER_IMPORT = re.compile(
    r"^from tests\.support\.(\w+_lab|\w+_fixture|stub_node|syncd_\w+) import", re.MULTILINE
)
"""The helper modules that start hafw's daemons, in a lab or in a smaller cluster."""


@cache
def source_of(file):
    return (ROOT / file).read_text()


def file_may_have(file, tier):
    """Return False if a file has no test of this tier, so that it need not be imported."""
    if tier in ("smoke", "timed", "alone", "long"):
        return f"pytest.mark.{tier}" in source_of(file)
    if tier == "computing":
        return file.startswith(COMPUTING_DIRECTORIES)
    if tier == "quick" and file.startswith("tests/integration/"):
        is_short = durations.stored_s(file) <= KERNEL_FILE_S_MAX
        return is_short and not CLUSTER_IMPORT.search(source_of(file))
    if tier == "quick":
        return file.startswith(("tests/simulation/", "tests/unit/"))
    return True


def tier_of(item, cases_s):
    """Return a test's tier. `cases_s` is the time of its function's cases up to this one."""
    file = item.nodeid.partition("::")[0]
    markers = {marker.name for marker in item.iter_markers()}
    part = part_of(item)
    if part == SOAK:
        return "long"
    if part == CI and "smoke" in markers:
        return "smoke"
    for tier in ("alone", "timed"):
        if tier in markers:
            return tier
    if part != CI:
        return "parallel"
    if file.startswith("tests/integration/"):
        is_quick = CLUSTER_FIXTURES.isdisjoint(item.fixturenames)
    else:
        is_quick = cases_s <= FUNCTION_S_MAX
    if is_quick and file_may_have(file, "quick") and not markers & {"long", "online", "system"}:
        return "quick"
    return "computing" if file_may_have(file, "computing") else "parallel"


def tiers_of(items):
    """Yield each test with its tier."""
    functions = [item.nodeid.partition("[")[0] if part_of(item) == CI else "" for item in items]
    case_counts = Counter(functions)
    seen = Counter()
    for item, function in zip(items, functions, strict=True):
        seen[function] += 1
        share = seen[function] / case_counts[function]
        yield item, tier_of(item, durations.stored_s(function) * share)


def pytest_addoption(parser):
    parser.addoption("--tier", choices=TIERS, help="run only the tests of this tier")
    parser.addoption(
        "--part",
        choices=(CI, *GATE_PARTS, SOAK),
        help="run only the tests of CI, of this part of the release gate, or of the soak",
    )


def pytest_ignore_collect(collection_path, config):
    tier = config.getoption("tier")
    part = config.getoption("part")
    if not (tier or part) or not collection_path.match("test_*.py"):
        return None
    file = str(collection_path.relative_to(ROOT))
    if part and not file_may_be_in(file, part):
        return True
    return not file_may_have(file, tier) or None


@pytest.hookimpl(tryfirst=True)  # Before `-k` changes the numbers of cases.
def pytest_collection_modifyitems(config, items):
    wanted_tier = config.getoption("tier")
    wanted_part = config.getoption("part")
    if not (wanted_tier or wanted_part):
        return
    selected = []
    deselected = []
    for item, tier in tiers_of(items):
        if not file_may_have(item.nodeid.partition("::")[0], tier):
            raise pytest.UsageError(
                f"{item.nodeid} would never run: write pytest.mark.{tier} in its own file"
            )
        if wanted_tier in (None, tier) and wanted_part in (None, part_of(item)):
            selected.append(item)
        else:
            deselected.append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected
