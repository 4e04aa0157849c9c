"""Test that a follower leaves nothing unread on the socket that the main loop waits for."""

from types import SimpleNamespace

from sync.flows.native_registry import NativeRegistry
from tests.support.reception_fixture import Receiving
from tests.support.sync_flows import HASHES


def test_replies_to_an_abandoned_request_are_discarded():
    follower = Receiving(NativeRegistry(HASHES)).follower
    waiting = [object(), object()]
    follower._client = SimpleNamespace(receive=lambda: waiting.pop() if waiting else None)
    for now in (1.0, 2.0, 3.0):
        follower.work(now=now)
    assert waiting == []
    assert follower.counters["snapshot_replies_late"] == 2
