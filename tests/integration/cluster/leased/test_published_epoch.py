"""Test the epoch in the gate's page, by which a gateway relays."""

import shutil
from contextlib import closing

import pytest

from cluster.gate.deadlines import GateWriter, ensure_map
from cluster.leased.role_publisher import RolePublisher
from hafw.base.ipc.messages import RoleChange
from hafw.base.paths import NodePaths

pytestmark = [pytest.mark.integration, pytest.mark.quick]


def test_a_new_process_keeps_the_epoch_until_it_learns_one():
    ensure_map(paths := NodePaths("epoch-test"))
    with closing(GateWriter.open(paths)) as gate:
        shutil.rmtree(paths.bpf)
        for known, stored in ((0x101, 0x101), (0, 0x101), (0x202, 0x202)):
            role = RoleChange(group=1, active=False, epoch=known, holder_id=0, contiguous=False)
            RolePublisher(gate, paths, ()).store(role)
            assert gate.epoch(1) == stored
