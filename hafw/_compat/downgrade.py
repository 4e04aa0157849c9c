"""Attach the assembled gate programs, so that an earlier release can adopt a running node.

A release that assembled its programs accepts no others: its hafwd would set the virtual MAC
devices down to replace them, and an ACTIVE node would lose packets. The Debian package therefore
runs this before it is downgraded to such a release::

    python -m hafw._compat.downgrade --node gw1

The running hafwd keeps these programs (`cluster.gate.program.RELEASED_TAGS`).
"""

from __future__ import annotations

import argparse
import socket
import sys

from cluster.gate.attachment import pinned_gates, replace_program
from cluster.gate.open_mark import attached_programs
from cluster.gate.program import OPEN_MARK_PREFIX, program_name
from hafw._compat.gate_programs import load_program, open_mark_program, program_bytes
from hafw.errors import HafwError
from hafw.kernel import bpf
from hafw.paths import NodePaths


def attach_released_programs(paths: NodePaths) -> None:
    """Atomically replace a node's gate and open-mark programs with the assembled ones."""
    if (gate_fd := bpf.open_pin_if_present(paths.bpf / "gate")) is None:
        return
    with bpf.closing(gate_fd):
        for group_index, hook in pinned_gates(paths):
            name = program_name(hook, group_index, always_pass=False)
            code = program_bytes(hook, group_index, gate_fd, always_pass=False)
            with bpf.closing(load_program(name, code)) as fd:
                replace_program(paths, group_index, hook, fd)
        for ifindex, device in socket.if_nameindex():
            for old_fd, old in attached_programs(ifindex, device):
                code = open_mark_program(int(old.name.removeprefix(OPEN_MARK_PREFIX), 16), gate_fd)
                with bpf.closing(load_program(old.name, code)) as fd:
                    bpf.tcx_replace(old_fd, fd, ifindex, bpf.TCX_INGRESS, device)


def main() -> None:
    """Prepare the node that the command line names for a downgrade."""
    parser = argparse.ArgumentParser(description="Prepare a running node for an earlier release.")
    parser.add_argument("--node", required=True)
    try:
        attach_released_programs(NodePaths(parser.parse_args().node))
    except HafwError as error:
        sys.exit(f"hafw: cannot attach the gate of the earlier release: {error}")


if __name__ == "__main__":
    main()
