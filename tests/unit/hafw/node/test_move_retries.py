"""Test that a switchover is tried again if hafw-syncd was too late for it."""

import asyncio

import pytest

from hafw.base.ipc.messages import BEACON_LATE, POSITION_LATE, MoveReply, MoveRequest
from hafw.base.paths import NodePaths
from hafw.runtime.clients import client

MOVED = MoveReply(moved=True, released=True, epoch=7, reason="")
LATE = MoveReply(moved=False, released=False, epoch=0, reason=POSITION_LATE)
SILENT = MoveReply(moved=False, released=False, epoch=0, reason=BEACON_LATE)
REFUSED = MoveReply(moved=False, released=False, epoch=0, reason="the target is not synced")


@pytest.mark.parametrize("in_asyncio", [False, True])
@pytest.mark.parametrize(
    "replies",
    [[MOVED], [REFUSED], [LATE, MOVED], [SILENT, MOVED], [LATE, REFUSED], [LATE, LATE, LATE]],
)
def test_only_a_late_syncd_is_retried_and_only_twice(monkeypatch, replies, in_asyncio):
    left = list(replies)

    async def ask_async(*_):
        return left.pop(0)

    monkeypatch.setattr(client, "MOVE_PAUSE_S", 0)
    monkeypatch.setattr(client.LocalClient, "_ask", lambda *_: left.pop(0))
    monkeypatch.setattr(client.LocalClient, "_ask_async", ask_async)
    local, request = client.LocalClient(NodePaths("gw1")), MoveRequest(1, 2, 0.0)
    answer = asyncio.run(local.move_async(request)) if in_asyncio else local.move(request)
    assert (answer, left) == (replies[-1], [])
