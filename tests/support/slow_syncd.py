"""A hafw-syncd that applies only a few deltas a second from SIGUSR1 until SIGUSR2.

With ``HAFW_TEST_KEEP_POSTPONING`` it never ends postponing, however long a test takes.
"""

import os
import signal
import time

from sync.daemon import main
from sync.groups.delta_processor import DeltaProcessor
from sync.groups.overload import OverloadControl
from tests.support.python_follower import follow_in_python

DELTAS_PER_S = 600
take_count = DeltaProcessor.take_count


def take_count_slowly(processor):
    count = take_count(processor)
    time.sleep(count / DELTAS_PER_S)
    return count


def on_signal(number, _frame):
    DeltaProcessor.take_count = take_count_slowly if number == signal.SIGUSR1 else take_count


if __name__ == "__main__":
    follow_in_python()
    signal.signal(signal.SIGUSR1, on_signal)
    signal.signal(signal.SIGUSR2, on_signal)
    if "HAFW_TEST_KEEP_POSTPONING" in os.environ:
        OverloadControl._has_ended = lambda *_, **__: False
    main()
