"""The conntrack helpers that this kernel has. Small kernels are built without SIP and H.323."""

import subprocess

import pytest


def kernel_has_helper(name):
    """Return True if the kernel has the helper of this name for UDP, or can load it."""
    table = f'table ip probe {{ ct helper probe {{ type "{name}" protocol udp; }}; }}'
    command = ["unshare", "--net", "sh", "-c", 'nft "$0"', table]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


HAS_SIP = kernel_has_helper("sip")
HAS_H323 = kernel_has_helper("RAS")
needs_sip = pytest.mark.skipif(
    not HAS_SIP, reason="this kernel lacks the SIP helper; `make helpers-test` runs the case"
)
