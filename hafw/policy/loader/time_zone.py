"""Warn of rules that this machine's time zone makes misleading. Shell."""

from __future__ import annotations

import time  # noqa: TID251 - a shell, which reads the time zone
from collections.abc import Iterator

from hafw.policy.lint.nft_files import daylight_saving_warnings, weekday_warnings
from hafw.policy.schema.model import Policy


def time_zone_warnings(policy: Policy, node: str) -> Iterator[str]:
    """Yield warnings about hours and weekdays. `node` is the machine's name in their advice."""
    if time.daylight:
        yield from daylight_saving_warnings(policy, node)
    if time.daylight or time.timezone:
        yield from weekday_warnings(policy, node)
