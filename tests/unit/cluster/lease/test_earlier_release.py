"""Test that no dry run of a move reaches the first release, 17b8730, which lacks dry runs."""

import msgspec
import pytest

from cluster.lease.wire import ForwardedDryRun, ForwardedMove, MoveAnswer
from hafw.clients import api
from hafw.ipc import messages


class MoveRequest(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    group: int
    target_id: int
    wait_s: float
    force: bool = False


class Move(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    group: str
    target: str
    wait_s: float
    force: bool = False


@pytest.mark.parametrize(
    ("request_", "encode", "released"),
    [
        (messages.MoveRequest(1, 2, 0.5), messages.encode, MoveRequest(1, 2, 0.5)),
        (api.Move("main", "gw2", 0.5), api.encode, Move("main", "gw2", 0.5)),
    ],
)
def test_daemons_of_a_node(request_, encode, released):
    kind = type(released)
    assert msgspec.msgpack.decode(encode(request_), type=kind) == released
    dry = encode(msgspec.structs.replace(request_, dry_run=True))
    with pytest.raises(msgspec.ValidationError, match="dry_run"):
        msgspec.msgpack.decode(dry, type=kind)


def test_nodes():
    assert msgspec.msgpack.encode(ForwardedMove(5, 1, 2, 0)) == b"\x96\xa1m\x05\x01\x02\x00\xc2"
    with pytest.raises(msgspec.ValidationError, match="Invalid value 'd'"):
        msgspec.msgpack.decode(
            msgspec.msgpack.encode(ForwardedDryRun(5, 1, 2, 0)), type=ForwardedMove | MoveAnswer
        )
