"""A syncd that omits chosen state from its deltas, to prove that the tests notice.

``HAFW_TEST_FORGETS`` lists what is omitted: ``expectations``, ``seqadj``, or ``activity`` (the
fact that an expectation has become active).

``HAFW_TEST_TAKE_PER_S`` overrides the adoption rate. ``HAFW_TEST_STRICT`` makes TCP replicas
strict. ``HAFW_TEST_HOLD_S`` and ``HAFW_TEST_REFRESH_S`` override the
configuration.
"""

import os
from dataclasses import replace

import msgspec

from hafw.base.flow import EXPECT_INACTIVE
from hafw.config import daemon_main
from sync import daemon
from sync.conntrack import requests as ctnetlink_build
from sync.groups import holder
from sync.peers.outbox import Outbox
from sync.wire.delta import ExpectDestroy, ExpectUpsert, Upsert
from tests.support.python_follower import follow_in_python

FORGOTTEN = os.environ.get("HAFW_TEST_FORGETS", "").split()
_put = Outbox.put
_load = daemon_main.load_cluster


def _forgetful_put(outbox, delta):
    if isinstance(delta, ExpectUpsert | ExpectDestroy) and "expectations" in FORGOTTEN:
        return
    if isinstance(delta, ExpectUpsert) and "activity" in FORGOTTEN:
        inactive = delta.expectation.flags | EXPECT_INACTIVE
        delta = msgspec.structs.replace(
            delta, expectation=replace(delta.expectation, flags=inactive)
        )
    if isinstance(delta, Upsert) and "seqadj" in FORGOTTEN:
        delta = msgspec.structs.replace(delta, entry=replace(delta.entry, seqadj=None))
    _put(outbox, delta)


def _loaded(config_file):
    """Load the cluster configuration and apply the timer overrides from the environment."""
    config = _load(config_file)
    changes = {
        name: int(os.environ[f"HAFW_TEST_{name.upper()}"])
        for name in ("hold_s", "refresh_s")
        if f"HAFW_TEST_{name.upper()}" in os.environ
    }
    # Skip validation, because the smallest valid values are too slow for a test.
    return config.model_copy(update={"sync": config.sync.model_copy(update=changes)})


def _left_as_it_is(tcp):
    return tcp


if __name__ == "__main__":
    if os.environ.get("HAFW_TEST_STRICT"):
        follow_in_python()
        ctnetlink_build._pristine = _left_as_it_is
    holder.PLAIN_PER_ENTRY = 1
    holder.TAKE_ENTRIES_PER_S = int(
        os.environ.get("HAFW_TEST_TAKE_PER_S", holder.TAKE_ENTRIES_PER_S)
    )
    holder.REFRESH_ENTRIES_PER_S = int(
        os.environ.get("HAFW_TEST_REFRESH_PER_S", holder.REFRESH_ENTRIES_PER_S)
    )
    Outbox.put = _forgetful_put  # type: ignore[method-assign, assignment]
    daemon_main.load_cluster = _loaded  # type: ignore[assignment]
    daemon.main()
