"""Test PPPoE with Debian's kernel, programs and package.

Run with `make vm-pppoe`. Not every kernel has PPP, so the whole lab runs in one virtual machine.
"""

import pytest

from tests.vm.machines import run_in_one

pytestmark = [pytest.mark.long, pytest.mark.timeout(7200)]
NEEDED = [
    *("build/vm/hafw.deb", "build/vm/ppp", "docs/reference/roles.md", "tests/booted"),
    *(f"tests/vm/pppoe_{name}.py" for name in ("site", "story", "bench")),
]
ONLY_PPP = "{ppp,libpcap}*"
WITHOUT_IPV6 = "{ppp,libpcap,dnsmasq,wireguard}*"
INSIDE = """
echo exit 101 | install /dev/stdin /usr/sbin/policy-rc.d  # The packages' own units must not start.
dpkg --force-unsafe-io --no-triggers --install build/vm/ppp/{}.deb build/vm/hafw.deb >/dev/null
modprobe -a pppoe ppp_async nf_conntrack wireguard
/usr/lib/hafw/bin/python3 -u -m tests.vm.{} || {{ tail -n 60 /tmp/*.log; exit 1; }}
"""


def test_a_site_with_pppoe_and_dhcp_keeps_its_dns_and_its_vpn_when_either_line_fails(tmp_path):
    assert run_in_one(tmp_path, NEEDED, INSIDE.format(WITHOUT_IPV6, "pppoe_story lines")) == 0


def test_the_successor_dials_and_a_wrong_password_is_named(tmp_path):
    assert run_in_one(tmp_path, NEEDED, INSIDE.format("*", "pppoe_story sessions")) == 0
