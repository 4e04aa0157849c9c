"""Test that importing pysyncobj does not break the formatting of IP addresses."""

import subprocess
import sys


def test_addresses_can_be_written_all_the_same():
    code = "import cluster.raft.log, socket; print(socket.inet_ntop(socket.AF_INET, bytes(4)))"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert result.stdout == "0.0.0.0\n", result.stderr
