"""Test the error of the real libbpf on a machine that has no BTF."""

import subprocess
import sys

import pytest

from hafw.kernel.bpf_loader import NO_BTF

pytestmark = pytest.mark.integration

LOAD = """
from hafw.kernel.bpf_loader import load_compiled
load_compiled("own_packets", "hafw_own_packets", "test", netfilter=True)
"""


def test_a_program_that_needs_btf_names_it():
    hide = 'mount -t tmpfs none /sys/kernel/btf && exec "$@"'
    argv = ["unshare", "--mount", "sh", "-c", hide, "-", sys.executable, "-c", LOAD]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)
    assert done.stderr.strip().endswith(NO_BTF)
