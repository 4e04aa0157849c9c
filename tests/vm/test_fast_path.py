"""Test the fast path with Debian's kernel, compiler and package. Run `make fast-path-test`.

Not every kernel has VLANs and bonds, so the checks run in one virtual machine (`fast_path_story`).
"""

import pytest

from tests.vm.machines import run_in_one

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]
NEEDED = [
    *("build/vm/hafw.deb", "tests/vm/fast_path_story.py"),
    *(f"tests/support/{name}.py" for name in ("fast_path_checks", "frame_gateway")),
]
INSIDE = """
dpkg --force-unsafe-io --no-triggers --install build/vm/hafw.deb >/dev/null
modprobe -a 8021q bonding nf_conntrack
/usr/lib/hafw/bin/python3 -u -m tests.vm.fast_path_story
"""


def test_the_fast_path_works_on_vlans_on_bonds(tmp_path):
    assert run_in_one(tmp_path, NEEDED, INSIDE) == 0
