"""A syncd that misses chosen input, to test that it recovers.

``HAFW_TEST_MISSES`` lists the faults:

- ``digests``: it sends no digests.
- ``destroy``: it ignores the first Destroy from a peer.
- ``events``: it ignores its kernel's events about replicas.
- ``flight``: it drops snapshot chunks from `LOST_FROM` on, until it asks to resume.

``HAFW_TEST_RCVBUF`` sets the buffer size of the event socket, in bytes. ``HAFW_TEST_STOP_AFTER``
is the number of snapshot chunks after which it stops itself, once, with SIGSTOP.
"""

import os
import signal

from sync import assembly as parts
from sync.daemon import main
from sync.groups.repair import ReplicaReconciler
from sync.groups.replica import ReplicaTable
from sync.peers.outbox import Outbox
from sync.snapshots.client import CHUNKS_PER_CREDIT, SnapshotClient
from sync.snapshots.messages import SnapshotChunk
from sync.wire.delta import Destroy, GroupDigest
from tests.support.python_follower import follow_in_python

MISSED = os.environ.get("HAFW_TEST_MISSES", "").split()
_put = Outbox.put
_on_delta = ReplicaTable.on_delta
_credit = SnapshotClient.credit
_receive = SnapshotClient.receive
_go_on = SnapshotClient.go_on
LOST_FROM = CHUNKS_PER_CREDIT


def _put_but_digests(outbox, delta):
    if not isinstance(delta, GroupDigest) or "digests" not in MISSED:
        _put(outbox, delta)


def _hear_nothing(upkeep, events, *, now):
    pass


def _on_delta_but_one(table, delta, sender_id):
    if isinstance(delta, Destroy) and "destroy" in MISSED:
        MISSED.remove("destroy")
        return []
    return _on_delta(table, delta, sender_id)


def _stop_and_credit(client, applied, *, done=False):
    if os.environ.get("HAFW_TEST_STOP_AFTER") == str(applied):
        del os.environ["HAFW_TEST_STOP_AFTER"]
        signal.raise_signal(signal.SIGSTOP)
    _credit(client, applied, done=done)


def _receive_until_lost(client):
    message = _receive(client)
    lost = isinstance(message, SnapshotChunk) and message.index >= LOST_FROM
    return None if lost and "flight" in MISSED else message


def _hear_again(client, holder_id, group, *, attempt, have):
    if "flight" in MISSED:
        MISSED.remove("flight")
    return _go_on(client, holder_id, group, attempt=attempt, have=have)


if __name__ == "__main__":
    parts.EVENTS_RCVBUF_BYTES = int(os.environ.get("HAFW_TEST_RCVBUF", parts.EVENTS_RCVBUF_BYTES))
    if "destroy" in MISSED:
        follow_in_python()
    if "events" in MISSED:
        ReplicaReconciler.on_events = _hear_nothing  # type: ignore[method-assign, assignment]
    SnapshotClient.receive = _receive_until_lost  # type: ignore[method-assign, assignment]
    SnapshotClient.go_on = _hear_again  # type: ignore[method-assign, assignment]
    SnapshotClient.credit = _stop_and_credit  # type: ignore[method-assign, assignment]
    ReplicaTable.on_delta = _on_delta_but_one  # type: ignore[method-assign, assignment]
    Outbox.put = _put_but_digests  # type: ignore[method-assign, assignment]
    main()
