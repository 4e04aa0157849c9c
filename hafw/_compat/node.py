"""Released constants of hafwd."""

from __future__ import annotations

from typing import Literal

WAIT_S_MAX = 60.0
"""A wait for a planned move that every release accepts."""
Role = Literal["gateway", "witness"]
