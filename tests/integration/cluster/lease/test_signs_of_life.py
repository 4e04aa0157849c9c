"""Test the kernel's program for signs of life with frames that are not sent anywhere."""

import os
import struct
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster.gate.program import TCX_DROP, TCX_NEXT
from cluster.leased.signs_of_life import PATHS_MAX, LifeWatch, SignProgram, request_frame
from hafw.kernel import bpf

pytestmark = [pytest.mark.integration, pytest.mark.quick]
KEY = bytes(range(32))
CLUSTER = 7
LOOPBACK = 1
TC_ACT_REDIRECT = 7
MACS = {1: "02:00:00:00:00:01", 2: "02:00:00:00:00:02"}
BROADCAST = b"\xff" * 6
CHALLENGE = b"12345678"


def program(node, key=KEY, cluster=CLUSTER):
    loaded = SignProgram(key, cluster, node)
    loaded.set_path(3, LOOPBACK, MACS[node])
    return loaded


@pytest.fixture(scope="module")
def nodes():
    found = {node: program(node) for node in MACS}
    yield found
    for loaded in found.values():
        os.close(loaded.fd)


def request(node=1, challenge=CHALLENGE, to=BROADCAST, cluster=CLUSTER):
    frame = request_frame(cluster, node)
    return to + bytes.fromhex("020000000002") + frame[12:24] + challenge + frame[32:]


def paths_answered(asker, answer, node=1):
    """Give an answer to a node that has asked with `CHALLENGE`, and return its bits of paths."""
    at = 16 * PATHS_MAX + node * (32 + 8 * PATHS_MAX)
    asker.page[at : at + 32] = CHALLENGE + bytes(24)
    bpf.run_program(asker.fd, answer)
    return struct.unpack_from("=Q", asker.page, at + 16)[0]


@pytest.mark.parametrize("to", [BROADCAST, bytes.fromhex("020000000001")])
def test_a_kernel_answers_and_the_asker_notes_the_path(nodes, to):
    result = bpf.run_program(nodes[1].fd, request(to=to))
    assert result.verdict == TC_ACT_REDIRECT
    assert result.frame[:6] == (BROADCAST if to == BROADCAST else bytes.fromhex("020000000002"))
    assert result.frame[6:12].hex(":") == MACS[1]
    assert paths_answered(nodes[2], result.frame) == 1 << 3


def test_no_changed_bit_of_an_answer_counts(nodes):
    answer = bpf.run_program(nodes[1].fd, request()).frame
    for at in (*range(12, 20), *range(24, 40)):
        for bit in range(8):
            forged = bytearray(answer)
            forged[at] ^= 1 << bit
            assert paths_answered(nodes[2], bytes(forged)) == 0, (at, bit)


def test_an_old_answer_another_key_and_another_node_do_not_count(nodes):
    replayed = bpf.run_program(nodes[1].fd, request(challenge=b"87654321")).frame
    assert paths_answered(nodes[2], replayed) == 0
    stranger = program(1, key=bytes(32))
    assert paths_answered(nodes[2], bpf.run_program(stranger.fd, request()).frame) == 0
    os.close(stranger.fd)
    reflected = bytearray(bpf.run_program(nodes[2].fd, request(node=2)).frame)
    reflected[15] = 1
    assert paths_answered(nodes[2], bytes(reflected)) == 0


def test_only_the_asked_node_of_the_cluster_answers(nodes):
    assert bpf.run_program(nodes[2].fd, request(node=1)).verdict == TCX_DROP
    assert bpf.run_program(nodes[1].fd, request(cluster=8)).verdict == TCX_NEXT


@settings(max_examples=200)
@given(st.binary(min_size=0, max_size=60))
def test_arbitrary_frames_are_no_sign_of_life(nodes, rest):
    assert paths_answered(nodes[2], request()[:14] + b"\x02\x01" + CLUSTER.to_bytes(4) + rest) == 0


def test_a_gateway_keeps_answering_when_its_last_group_loses_the_stand_in():
    executor = Mock()
    watch = LifeWatch(KEY, CLUSTER, 1, Mock(), executor, -1)
    paths = [SimpleNamespace(device="sync0", is_routed=False)]
    for attractions in ({}, {1: []}, {}):
        watch.use(SimpleNamespace(paths=paths, attractions=attractions))
    watch._socket.close()
    assert [call.args[1] for call in executor.submit.call_args_list] == [[], ["sync0"], ["sync0"]]
