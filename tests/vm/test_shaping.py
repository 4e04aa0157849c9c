"""Test `shaping` with Debian's kernel and package.

Run with `make vm-shaping`. Not every kernel has cake, so the whole lab runs in one virtual machine
(`shaping_story`).
"""

import pytest

from tests.vm.machines import run_in_one

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]
NEEDED = ["build/vm/hafw.deb", "tests/vm/pppoe_site.py", "tests/vm/shaping_story.py"]
INSIDE = """
echo exit 101 | install /dev/stdin /usr/sbin/policy-rc.d  # The package's own units must not start.
dpkg --force-unsafe-io --no-triggers --install build/vm/hafw.deb >/dev/null
modprobe nf_conntrack
/usr/lib/hafw/bin/python3 -u -m tests.vm.shaping_story || { tail /run/hafw/lab/*.log; exit 1; }
"""


def test_latency_stays_low_under_load_also_after_a_failover(tmp_path):
    assert run_in_one(tmp_path, NEEDED, INSIDE) == 0
