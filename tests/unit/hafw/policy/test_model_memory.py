"""Test that a policy is proven on a gateway with little memory."""

import resource
import subprocess
import sys

MAPPED_BYTES_MAX = 400 << 20
"""A machine refuses any one mapping that exceeds its memory. This limits their sum."""


def test_the_model_needs_no_large_mapping():
    def limit():
        resource.setrlimit(resource.RLIMIT_DATA, (MAPPED_BYTES_MAX, MAPPED_BYTES_MAX))

    script = "from hafw.policy.model.space import Space; print(Space().family[4].satisfiable())"
    command = [sys.executable, "-c", script]
    assert subprocess.check_output(command, preexec_fn=limit, env={}, text=True) == "True\n"
