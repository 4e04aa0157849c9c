"""Wait for a condition, with a timeout and a description for the failure message."""

import time

from hafw.lab.timeouts import IdleTimeout

PAUSE_S_MIN = 0.005
PAUSE_S_MAX = 0.5


def wait_for(what, claim, timeout_s=10.0):
    """Poll `claim` and return its first true result, or raise AssertionError on timeout.

    `what` describes the condition. It is a string, or a function that is called on failure.

    Polling costs both the test and the daemons CPU time. The pause therefore grows to the time
    that five polls take, but not beyond a tenth of the time already waited.
    """
    patience = IdleTimeout(timeout_s)
    asked_s = 0.0
    while not (answer := claim()):
        if patience.is_over:
            text = what() if callable(what) else what
            raise AssertionError(f"not within {timeout_s:g} s: {text}")
        poll_s = patience.waited_s - asked_s
        time.sleep(max(min(5 * poll_s, patience.waited_s / 10, PAUSE_S_MAX), PAUSE_S_MIN))
        asked_s = patience.waited_s
    return answer


def wait_5s(what, claim, timeout_s=5.0):
    return wait_for(what, claim, timeout_s)


def wait_15s(what, claim, timeout_s=15.0):
    return wait_for(what, claim, timeout_s)


def wait_20s(what, claim, timeout_s=20.0):
    return wait_for(what, claim, timeout_s)
