"""Build the reference site with shaping from a Git checkout, with Debian's kernel and package.

Run with `make vm-checkout`. The whole lab runs in one virtual machine (`checkout_story`).
"""

import pytest

from tests.support.checkout_site import SHAPING, make_checkout
from tests.vm.machines import run_in_one

pytestmark = [pytest.mark.long, pytest.mark.timeout(7200)]
LARGER = {"emulated_second_s": 6, "memory_mb": 2000}
"""Five systems and three nodes share the machine's memory and its one CPU."""
NEEDED = [
    *("build/vm/hafw.deb", "build/vm/office", "tests/booted"),
    *("tests/vm/pppoe_site.py", "tests/vm/shaping_story.py", "tests/vm/checkout_story.py"),
]
INSIDE = """
echo exit 101 | install /dev/stdin /usr/sbin/policy-rc.d  # The packages' own units must not start.
dpkg --force-unsafe-io --no-triggers --install build/vm/office/*.deb build/vm/hafw.deb >/dev/null
modprobe -a nf_conntrack wireguard
/usr/lib/hafw/bin/python3 -u -m tests.vm.checkout_story . || { tail -n 60 /tmp/*.log; exit 1; }
"""


def test_bare_machines_become_the_reference_site_with_shaping(tmp_path):
    make_checkout(tmp_path, SHAPING)
    checkout = ["-C", tmp_path, "site", "branch.conf"]
    assert run_in_one(tmp_path, NEEDED + checkout, INSIDE, **LARGER) == 0
