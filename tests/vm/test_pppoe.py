"""PPPoE as docs/reference/roles.md shows it, with Debian's kernel and package: `make pppoe-test`.

Not every kernel has PPP, so the whole lab stands in one virtual machine (`pppoe_story`).
"""

import subprocess

import pytest

from tests.vm.machines import BUILD, Machine, make_key

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]
NEEDED = [
    *("build/vm/hafw.deb", "build/vm/ppp", "docs/reference/roles.md", "tests/booted"),
    *(f"tests/integration/{name}.py" for name in ("booted_lab", "own_lab", "waiting")),
    "tests/vm/pppoe_story.py",
]
INSIDE = """set -e
cd /opt/story
tar -xmf all.tar
dpkg --force-unsafe-io --no-triggers --install build/vm/ppp/*.deb build/vm/hafw.deb >/dev/null
modprobe -a pppoe ppp_async nf_conntrack
/usr/lib/hafw/bin/python3 -u -m tests.vm.pppoe_story || { tail -n 60 /tmp/*.log; exit 1; }
"""


def test_the_active_node_alone_dials_and_flows_go_on(tmp_path):
    machine = Machine(tmp_path, make_key(tmp_path), "lab", 9, [])
    machine.start()
    try:
        machine.wait_up()
        files = subprocess.check_output(["tar", "-c", *NEEDED], cwd=BUILD.parent)
        machine.write("/opt/story/all.tar", files)
        assert machine.start_command(INSIDE, stdin=subprocess.DEVNULL).wait() == 0
    finally:
        machine.cut()
