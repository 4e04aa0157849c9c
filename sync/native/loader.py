"""Imports the native codec for code that also runs without it, as on a witness. Shell."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from types import ModuleType

_REMEDY = "install hafw's Debian package, or build its wheel with gcc, libc6-dev and python3-dev"


def load() -> tuple[ModuleType | None, str]:
    """Import the native codec. Return the module, or None and what is wrong and how to fix it."""
    try:
        module = importlib.import_module("sync.native._codec")
    except ModuleNotFoundError:
        return None, f"the native module was not built: {_REMEDY}"
    except ImportError as error:
        return None, f"the native module does not load ({error}): {_REMEDY}"
    if problem := module.crypto_problem():
        return None, f"the native module cannot use {problem}; install OpenSSL 3"
    return module, ""


def gather() -> Callable[[int, int], tuple[bytes, int | None]] | None:
    """Return the native function that reads a dump in large chunks, or None without the codec."""
    module = load()[0]
    return None if module is None else module.receive_dump
