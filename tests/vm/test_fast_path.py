"""Test the fast path with Debian's kernel, compiler and package. Run `make vm-fast-path`.

Not every kernel has VLANs, bonds, ESP and cake, so `fast_path_story` runs in a virtual machine.
"""

import pytest

from tests.vm.machines import run_in_one

pytestmark = [pytest.mark.timeout(3600), pytest.mark.gate("vm-fast-path")]
NEEDED = [
    *("build/vm/hafw.deb", "build/vm/iptables", "tests/vm/fast_path_story.py"),
    "tests/bench",
]
INSIDE = """
dpkg --force-unsafe-io --no-triggers --install build/vm/iptables/*.deb build/vm/hafw.deb >/dev/null
modprobe -a 8021q bonding nf_conntrack
/usr/lib/hafw/bin/python3 -u -m tests.vm.fast_path_story
"""


def test_the_fast_path_works_on_vlans_on_bonds(tmp_path):
    assert run_in_one(tmp_path, NEEDED, INSIDE) == 0
