"""Keep a library from loading optional dependencies that hafw does not use."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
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
    """Keep pydantic from searching the installed packages for plugins, in all of this process.

    With PYDANTIC_DISABLE_PLUGINS it would still import importlib.metadata, and with it email and
    zipfile.
    """
    loader = ModuleType("pydantic.plugin._loader")
    vars(loader)["get_plugins"] = tuple
    sys.modules.setdefault(loader.__name__, loader)
