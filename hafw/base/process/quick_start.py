"""Keep Python's garbage collector out of the start and the end of a process.

Imports create many objects and no garbage, yet the collector would walk them again and again, and
several more times at exit. Workers and commands are short enough for that to matter.
"""

import atexit
import gc

from hafw.base.process.optional_imports import skip_pydantic_plugins

YOUNG_OBJECTS_MAX = 50_000
"""The number of new objects that starts a collection. Python 3.11's default is 700."""


def spare_collections() -> None:
    """Collect seldom, and not at exit. Call this before the slow imports of a short process."""
    gc.set_threshold(YOUNG_OBJECTS_MAX)
    skip_pydantic_plugins()
    skip_final_collections()


def skip_final_collections() -> None:
    """Let the process exit without searching for reference cycles."""
    atexit.register(gc.freeze)
