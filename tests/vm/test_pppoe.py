"""Test the PPPoE setup of docs/reference/roles.md with Debian's kernel and package.

Run with `make pppoe-test`. Not every kernel has PPP, so the whole lab runs in one virtual machine
(`pppoe_story`).
"""

import pytest

from tests.vm.machines import run_in_one

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]
NEEDED = [
    *("build/vm/hafw.deb", "build/vm/ppp", "docs/reference/roles.md", "tests/booted"),
    *(f"tests/support/{name}.py" for name in ("booted_lab", "own_lab", "waiting")),
    "tests/vm/pppoe_story.py",
]
INSIDE = """
dpkg --force-unsafe-io --no-triggers --install build/vm/ppp/*.deb build/vm/hafw.deb >/dev/null
modprobe -a pppoe ppp_async nf_conntrack
/usr/lib/hafw/bin/python3 -u -m tests.vm.pppoe_story || { tail -n 60 /tmp/*.log; exit 1; }
"""


def test_the_active_node_alone_dials_and_flows_go_on(tmp_path):
    assert run_in_one(tmp_path, NEEDED, INSIDE) == 0
