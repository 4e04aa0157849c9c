"""A syncd that reports, as the counter `work_max`, the most work done between two beacon checks.

``HAFW_TEST_EVENTS_PER_TURN`` overrides how many conntrack events it reads per loop iteration.
"""

import os

from sync import event_reader
from sync.daemon import main
from sync.loop import Syncd

WORK = ("first", "updates", "destroys", "snapshot_entries")
"""The counters of entries published (from events or a table scan) and read from snapshots."""
_beacons = Syncd._beacons
_done_before = 0


def _count_and_look(syncd):
    global _done_before
    counters = (syncd._parts.publisher.counters, syncd._parts.follower.counters)
    done = sum(counter[name] for counter in counters for name in WORK)
    work, _done_before = done - _done_before, done
    syncd._counters["work_max"] = max(work, syncd._counters["work_max"])
    _beacons(syncd)


if __name__ == "__main__":
    event_reader.EVENTS_PER_TURN = int(
        os.environ.get("HAFW_TEST_EVENTS_PER_TURN", event_reader.EVENTS_PER_TURN)
    )
    Syncd._beacons = _count_and_look  # type: ignore[method-assign, assignment]
    main()
