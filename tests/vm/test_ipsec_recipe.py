"""Test the manual's recipe for strongSwan with Debian's kernel, programs and package.

Run with `make vm-ipsec-recipe`. Not every kernel has ESP and xfrm interfaces, so the whole lab
runs in one virtual machine (`ipsec_recipe_story`).
"""

import pytest

from tests.vm.machines import run_in_one

pytestmark = [pytest.mark.long, pytest.mark.timeout(7200)]
NEEDED = [
    *("build/vm/hafw.deb", "build/vm/charon-systemd", "docs/reference/roles.md", "tests/booted"),
    *("tests/vm/ipsec_recipe_story.py", "tests/vm/pppoe_site.py", "docs/operating/ipsec.md"),
]
INSIDE = """
echo exit 101 | install /dev/stdin /usr/sbin/policy-rc.d  # The packages' own units must not start.
dpkg --force-unsafe-io --no-triggers --install build/vm/{charon-systemd/*,hafw}.deb >/dev/null
modprobe -a esp4 xfrm_user xfrm_interface nf_conntrack
/usr/lib/hafw/bin/python3 -u -m tests.vm.ipsec_recipe_story || { tail -n 60 /tmp/*.log; exit 1; }
"""


def test_connections_survive_failovers_and_nothing_leaves_unencrypted(tmp_path):
    assert run_in_one(tmp_path, NEEDED, INSIDE) == 0
