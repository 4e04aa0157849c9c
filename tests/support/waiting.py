"""Every wait is bounded and named."""

import time

from hafw.lab.timeouts import IdleTimeout


def wait_for(what, claim, timeout_s=10.0):
    """The first true answer of `claim`. `what`: in words, or what makes them when it fails."""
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
