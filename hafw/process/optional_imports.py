"""Keep a library from loading optional dependencies that hafw does not use."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from types import ModuleType


@contextmanager
def hidden_modules(**stand_ins: ModuleType | None) -> Iterator[None]:
    """Replace modules that are not loaded yet during the block. With None, their import fails."""
    hidden = {name: module for name, module in stand_ins.items() if name not in sys.modules}
    sys.modules.update(hidden)  # type: ignore[arg-type]
    try:
        yield
    finally:
        for name in hidden:
            del sys.modules[name]


def skip_pydantic_plugins() -> None:
    """Keep pydantic from searching for plugins. Call this before the first model is defined.

    The search imports importlib.metadata, email and zipfile, even if plugins are switched off.
    """
    import_module("pydantic.plugin")
    metadata = ModuleType("importlib.metadata")
    vars(metadata).update(entry_points=lambda **_: (), distributions=tuple)
    # If another version of pydantic needs more than that, it searches as usual later.
    with suppress(ImportError), hidden_modules(**{metadata.__name__: metadata}):
        import_module("pydantic.plugin._loader")
