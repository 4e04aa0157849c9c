"""Released names of the status modules that `hafw.status.model` has replaced."""

from collections.abc import Callable
from typing import Any

Row = dict[str, Any]
ReleasedProblem = dict[str, str]
ReleasedVerdict = tuple[bool, str]
Words = Callable[[Row, Row], tuple[str, str]]
