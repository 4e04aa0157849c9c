"""Test the error of the real libbpf on a machine that has no BTF."""

import subprocess
import sys

import pytest

from hafw.kernel.bpf_loader import NO_BTF

pytestmark = [pytest.mark.integration, pytest.mark.quick]

LOAD = """
from ipaddress import ip_address
from cluster.gate.own_packets import load_own_packets_program
from hafw.kernel.bpf import create_hash

unused_gate = create_hash("test", {b"key0": b"none"})
load_own_packets_program(2, unused_gate, {ip_address("192.0.2.254"): 1})
"""


def test_a_program_that_needs_btf_names_it():
    hide = 'mount -t tmpfs none /sys/kernel/btf && exec "$@"'
    argv = ["unshare", "--mount", "sh", "-c", hide, "-", sys.executable, "-c", LOAD]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)
    assert done.stderr.strip().endswith(NO_BTF)
