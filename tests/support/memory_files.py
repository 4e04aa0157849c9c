"""A pytest plugin that keeps `tmp_path` in memory, in a session of `tests/world` without labs.

On a disk, the unit tests spend minutes in fsync, and pytest needs another to remove their files.
Other sessions keep the disk, because a machine that overlays the root would not see the mount.
"""

import subprocess
from pathlib import Path

import pytest

from tests.support.markers import WITHOUT_LABS, tier_of


def needs_no_lab(item):
    return item.nodeid.startswith(WITHOUT_LABS) or tier_of(item) == "quick"


@pytest.fixture(scope="session", autouse=True)
def _files_in_memory(request, tmp_path_factory):
    if not Path("/run/world").exists() or not all(map(needs_no_lab, request.session.items)):
        yield
        return
    directory = tmp_path_factory.getbasetemp()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=700", "tests", directory], check=True)
    yield
    subprocess.run(["umount", "--lazy", directory], check=True)
