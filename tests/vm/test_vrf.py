"""Test segments in a VRF, with Debian's kernel and package.

Run with `make vm-vrf`. Not every kernel has VRFs, so the whole lab runs in one virtual machine
(`vrf_story`).
"""

import pytest

from tests.vm.machines import run_in_one

pytestmark = [pytest.mark.long, pytest.mark.timeout(5400)]
NEEDED = [
    *("build/vm/hafw.deb", "tests/vm/vrf_story.py"),
]
INSIDE = """
dpkg --force-unsafe-io --no-triggers --install build/vm/hafw.deb >/dev/null
modprobe -a vrf nf_conntrack
/usr/lib/hafw/bin/python3 -u -m tests.vm.vrf_story
"""


def test_a_cluster_moves_into_a_vrf_and_fails_over_there(tmp_path):
    assert run_in_one(tmp_path, NEEDED, INSIDE) == 0
