"""The conntrack helpers that this kernel lacks. Small kernels are built without some of them."""

import subprocess

import pytest

from hafw.policy.schema.helpers import KERNEL_HELPERS

OPTIONAL_HELPERS = {"h323": [1719, 1720], "sip": [5060], "snmp-trap": [162]}
"""The helpers that a test machine need not have, with their ports. Debian's kernel has them."""


def _kernel_has(helper):
    name = KERNEL_HELPERS[helper]["udp"]
    table = f'table ip probe {{ ct helper probe {{ type "{name}" protocol udp; }}; }}'
    command = ["unshare", "--net", "sh", "-c", 'nft "$0"', table]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


PRESENT_HELPERS = {name: ports for name, ports in OPTIONAL_HELPERS.items() if _kernel_has(name)}
HAS_SIP = "sip" in PRESENT_HELPERS
needs_sip = pytest.mark.skipif(
    not HAS_SIP, reason="this kernel lacks the SIP helper; `make vm-helpers` runs the case"
)
