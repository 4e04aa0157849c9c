"""Wait for a condition, with a timeout and a description for the failure message."""

import time

from hafw.lab.timeouts import IdleTimeout


def wait_for(what, claim, timeout_s=10.0):
    """Poll `claim` and return its first true result, or raise AssertionError on timeout.

    `what` describes the condition. It is a string, or a function that is called on failure.
    """
    patience = IdleTimeout(timeout_s)
    while not (answer := claim()):
        if patience.is_over:
            text = what() if callable(what) else what
            raise AssertionError(f"not within {timeout_s:g} s: {text}")
        time.sleep(0.005)
    return answer


def wait_5s(what, claim, timeout_s=5.0):
    return wait_for(what, claim, timeout_s)


def wait_15s(what, claim, timeout_s=15.0):
    return wait_for(what, claim, timeout_s)


def wait_20s(what, claim, timeout_s=20.0):
    return wait_for(what, claim, timeout_s)
