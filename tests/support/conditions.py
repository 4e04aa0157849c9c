"""Helpers for tests that assert on conditions."""


def codes(status):
    """Return the codes in a daemon's status reply; none if the daemon did not answer."""
    return [condition.code for condition in getattr(status, "conditions", ())]
