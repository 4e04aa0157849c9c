"""Test IPsec without an interface in a balanced group, with Debian's kernel and package.

Not every kernel has ESP, so the whole lab runs in one virtual machine (`ipsec_story`).
"""

import pytest

from tests.vm.machines import run_in_one

pytestmark = [pytest.mark.timeout(3600), pytest.mark.gate("vm-ipsec")]
NEEDED = ["build/vm/hafw.deb", "tests/vm/ipsec_story.py"]
INSIDE = """
dpkg --force-unsafe-io --no-triggers --install build/vm/hafw.deb >/dev/null
modprobe -a esp4 esp6 xfrm_user nf_conntrack
/usr/lib/hafw/bin/python3 -u -m tests.vm.ipsec_story
"""


def test_no_packet_of_a_tunnel_leaves_an_owner_unencrypted(tmp_path):
    assert run_in_one(tmp_path, NEEDED, INSIDE) == 0
