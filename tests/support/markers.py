"""A pytest plugin that derives from a test's markers when it runs, and beside what.

Each test gets one marker `runs(part=..., tier=...)`, by which the Makefile selects tests, and a
group for xdist. docs/internals/testing.md describes the markers.
"""

from collections import defaultdict

import pytest

CI = "ci"
SOAK = "soak"
QUICK_DIRECTORIES = ("tests/simulation/", "tests/unit/")
"""Here a test without a marker is in the tier `quick`, and elsewhere in the tier `system`."""
WITHOUT_LABS = ("tests/fuzz/", *QUICK_DIRECTORIES)
"""The directories that the gate and the tiers for labs do not collect."""


def markers_of(item):
    return {marker.name for marker in item.iter_markers()}


def part_of(item):
    """Return CI, SOAK or a part of the gate. The marker that is nearest to the case decides."""
    of_case = item.callspec.marks if hasattr(item, "callspec") else []
    for marker in (*of_case, *item.iter_markers()):
        match marker.name:
            case "ci":
                return CI
            case "gate":
                return marker.args[0]
            case "long":
                return SOAK
    return CI


def tier_of(item):
    """Return the tier that says what may run beside a test."""
    markers = markers_of(item)
    for tier in ("smoke", "alone", "online", "timed", "system"):
        if tier in markers:
            return tier
    is_quick = "quick" in markers or item.nodeid.startswith(QUICK_DIRECTORIES)
    return "quick" if is_quick and part_of(item) == CI else "system"


def shares_a_fixture(item):
    """Return True if a test uses a fixture of its module or class, such as a lab."""
    return any(
        definitions[-1].scope in ("module", "class") and name != "_environment_is_left_as_found"
        for name, definitions in item._fixtureinfo.name2fixturedefs.items()
    )


def group_of(module):
    """Return the xdist group of a module's tests, or None if they may go to different workers.

    All drills share one group. Their probes and checkers outrank the daemons, so two drills would
    leave a restarting daemon so little of two CPUs that it needs a minute to start.
    """
    if any("drills" in markers_of(item) for item in module):
        return "drills"
    return module[0].path.stem if any(map(shares_a_fixture, module)) else None


def rank_of(module):
    """Return a module's sort key.

    The users of the shared lab come last, so that no other test removes that lab between them.
    """
    markers = set().union(*map(markers_of, module))
    uses_shared_lab = any("shared_lab" in item.fixturenames for item in module)
    return "drills" not in markers, uses_shared_lab, "early" not in markers


@pytest.hookimpl(tryfirst=True)  # Before `-m` and xdist read the markers.
def pytest_collection_modifyitems(items):
    modules = defaultdict(list)
    for item in items:
        item.add_marker(pytest.mark.runs(part=part_of(item), tier=tier_of(item)))
        modules[item.path].append(item)
    for module in modules.values():
        if group := group_of(module):
            for item in module:
                item.add_marker(pytest.mark.xdist_group(group))
    items[:] = [item for module in sorted(modules.values(), key=rank_of) for item in module]


@pytest.hookimpl(tryfirst=True)  # Before a worker sends the ids.
def pytest_collection_finish(session):
    """Put each test's group into its id, where xdist's scheduler reads it.

    xdist 3.8 does that by setting `_nodeid`, which pytest 9.2 no longer reads.
    """
    for item in session.items:
        if name := vars(item).get("_nodeid"):
            item._id = item.id.parse(name)
