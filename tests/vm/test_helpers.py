"""Run the tests of the helpers and targets that small kernels lack. Run `make vm-helpers`."""

import pytest

from tests.vm.machines import run_in_one

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]
NEEDED = [
    "build/vm/hafw.deb",
    "build/vm/iptables",
    "build/vm/sip-tester",
    "pyproject.toml",
    "tests",
]
CASES = [
    "hafw/policy/test_nptv6.py::test_packets_and_replies_leave_as_from_the_kernels_targets",
    "hafw/policy/test_nat.py::test_each_helper_gets_its_flows_and_no_others",
    "hafw/policy/test_policy_traffic.py::"
    "test_a_call_that_a_replica_expects_gets_the_sip_helper_and_its_media_do_not",
    "sync/test_sip_survive.py",
    "sync/test_helper_flood.py::test_calls_made_in_a_flood_have_media_after_a_power_cut",
]
INSIDE = f"""
dpkg --force-unsafe-io --no-triggers --install build/vm/{{iptables,sip-tester}}/*.deb >/dev/null
dpkg --force-unsafe-io --no-triggers --install build/vm/hafw.deb >/dev/null
modprobe -a nf_nat_{{amanda,ftp,h323,irc,pptp,sip,snmp_basic,tftp}}
packages=$(echo /usr/lib/hafw/lib/python3*/site-packages)
echo /usr/lib/python3/dist-packages >$packages/pytest.pth
ln -s $packages/{{hafw,cluster,sync}} .
export PATH=/usr/lib/hafw/bin:$PATH
python3 -c 'from tests.support.kernel_helpers import *; assert PRESENT_HELPERS == OPTIONAL_HELPERS'
python3 -u -m pytest -v -m 'not long' {" ".join(f"tests/integration/{case}" for case in CASES)}
"""


def test_sip_h323_and_snmp_work_on_debians_kernel(tmp_path):
    assert run_in_one(tmp_path, NEEDED, INSIDE) == 0
