"""A syncd that stalls in the middle of a loop iteration after SIGHUP, and counts its `stalls`."""

import time

from sync.daemon import main
from sync.groups.roles import LEASED_SILENT_S
from sync.loop import Syncd

_align_beacon = Syncd._align_beacon
_requests = []


def _stall_if_requested(syncd):
    if _requests:
        _requests.clear()
        time.sleep(1.5 * LEASED_SILENT_S)
        syncd._counters["stalls"] += 1
    _align_beacon(syncd)


if __name__ == "__main__":
    Syncd.reload = lambda *_: _requests.append(True)
    Syncd._align_beacon = _stall_if_requested
    main()
