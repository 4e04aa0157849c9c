"""Test docs/reference/iptables.md with Debian 13's kernel and nft (`make vm-iptables-rows`)."""

from pathlib import Path

import pytest

from tests.vm.machines import run_in_one

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]
PYTEST = ["pytest", "_pytest", "pluggy", "iniconfig", "packaging", "pygments", "py.py"]
NEEDED = [
    *(
        "build/vm/hafw.deb",
        "build/vm/iptables",
        "docs/reference/iptables.md",
        "hafw/lab/cluster.yaml",
        "tests",
    ),
    *("-C", str(Path(pytest.__file__).parents[1]), *PYTEST),
]
INSIDE = """
dpkg --force-unsafe-io --no-triggers --install build/vm/iptables/*.deb build/vm/hafw.deb >/dev/null
modprobe -a nf_conntrack tun
/usr/lib/hafw/bin/python3 -u -m pytest -q --noconftest --disable-warnings --tb=short \
  tests/vm/whole_machine_rows.py tests/integration/hafw/tools/migrate/test_iptables_page.py
"""


def test_each_row_touches_its_packets_alone(tmp_path):
    assert run_in_one(tmp_path, NEEDED, INSIDE) == 0
