"""The hours of the feature `hours`, which the step `curfew` lets end during a run."""

import time
from datetime import datetime
from zoneinfo import ZoneInfo

from tests.site.paths import INTERNET, LAN, Path

ZONE = "Asia/Kathmandu"
"""It has no daylight saving time, which would repeat an hour of a run, and an odd offset."""
PATHS = Path(LAN, INTERNET, 7012, stream=True), Path(LAN, INTERNET, 7013, stream=True)
"""The path whose hours end, and the one whose refusal begins."""
LEAD_S = 25
"""The time for the apply, before the hours end."""
LAST_LOOK_S = 4
"""So long before their end, the paths must still work."""
_LONGER_THAN_A_RUN_S = 10 * 3600


class Moment:
    """When the paths close. Outside of the step `curfew`, that is in the past."""

    def __init__(self):
        self.reset()

    def reset(self):
        self.at_s = int(time.time()) - 3600

    def until(self):
        """Return the keys of a rule that applies until the moment."""
        return _keys(self.at_s - 3600, self.at_s)

    def since(self):
        """Return the keys of a rule that applies from the moment on."""
        return _keys(self.at_s, self.at_s + _LONGER_THAN_A_RUN_S)


def _keys(*times_s):
    start, end = (datetime.fromtimestamp(at_s, ZoneInfo(ZONE)) for at_s in times_s)
    return {"days": f"{start:%a}", "hours": f"{start:%T}-{end:%T}"}


MOMENT = Moment()
