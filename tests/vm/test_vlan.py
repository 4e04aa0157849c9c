"""Test `vlans` with Debian's kernel, programs and package.

Run with `make vm-vlan`. Not every kernel has 802.1Q, so the whole lab runs in one virtual
machine (`vlan_story`).
"""

import pytest

from tests.vm.machines import run_in_one

pytestmark = [pytest.mark.long, pytest.mark.timeout(7200)]
NEEDED = [
    *("build/vm/hafw.deb", "build/vm/dnsmasq", "docs/operating/vlan.md", "tests/booted"),
    *("tests/vm/pppoe_site.py", "tests/vm/vlan_story.py"),
]
INSIDE = """
echo exit 101 | install /dev/stdin /usr/sbin/policy-rc.d  # The packages' own units must not start.
dpkg --force-unsafe-io --no-triggers --install build/vm/dnsmasq/*.deb build/vm/hafw.deb >/dev/null
modprobe nf_conntrack
/usr/lib/hafw/bin/python3 -u -m tests.vm.vlan_story {} || {{ tail -n 60 /tmp/*.log; exit 1; }}
"""


def test_a_vlan_with_dhcp_is_added_survives_a_reboot_and_is_rolled_back(tmp_path):
    assert run_in_one(tmp_path, NEEDED, INSIDE.format("life")) == 0


def test_a_vlan_of_the_system_is_left_alone_until_it_is_moved(tmp_path):
    assert run_in_one(tmp_path, NEEDED, INSIDE.format("move")) == 0
