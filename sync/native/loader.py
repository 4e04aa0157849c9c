"""Imports the native codec, unless it is missing or switched off. Shell."""

from __future__ import annotations

import importlib
import os
from types import ModuleType

CODEC_VARIABLE = "HAFW_CODEC"
"""The environment variable that forces the Python implementation if set to ``reference``."""


def load() -> tuple[ModuleType | None, str]:
    """Import the native codec. Return the module, or None and the reason why it is not used."""
    if os.environ.get(CODEC_VARIABLE) == "reference":
        return None, f"{CODEC_VARIABLE}=reference"
    try:
        return importlib.import_module("sync.native._codec"), ""
    except ModuleNotFoundError:
        return None, "the native module was not built"
    except ImportError as error:
        return None, f"the native module does not load: {error}"
