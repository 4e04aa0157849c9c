"""Read a configuration file as text. Shell.

The file's type and size are checked before any parsing. `decode` is the one place where a user's
file becomes text.
"""

from __future__ import annotations

import json
import os
import select
import stat
from pathlib import Path
from typing import Literal

from hafw.base.errors import ConfigError, ConfigProblem

FILE_BYTES_MAX = 32 << 20
"""Twice what 100,000 rules need."""
PIPE_WAIT_S = 1.0
"""How long to wait for data from a named pipe. A shell's `<(command)` has no limit."""
UNREADABLE = "\N{REPLACEMENT CHARACTER}"
Errors = Literal["replace", "strict"]


def read_text(file: Path, *, bytes_max: int = FILE_BYTES_MAX, errors: Errors = "replace") -> str:
    """Read a text file, and `decode` it.

    Raises ConfigError if it is missing, unreadable, a device, too large or not text.
    """
    name = str(file)
    try:
        data = _read(file, bytes_max)
    except (OSError, ValueError) as error:  # ValueError: a name with a NUL byte.
        reason = getattr(error, "strerror", None) or str(error)
        raise ConfigError(name, [ConfigProblem("", f"cannot be read: {reason}")]) from None
    return text_of(name, data, bytes_max=bytes_max, errors=errors)


def text_of(name: str, data: bytes, *, bytes_max: int, errors: Errors = "replace") -> str:
    """Check and decode what was read from a file or from standard input. Raises ConfigError."""
    if len(data) > bytes_max:
        message = f"is larger than {bytes_max >> 20} MiB, the most that such a file may have"
        raise ConfigError(name, [ConfigProblem("", message)])
    try:
        text = decode(data, errors)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        message = f"is not UTF-8 text (byte 0x{data[error.start]:02x})"
        raise ConfigError(name, [ConfigProblem("", message, line)]) from None
    if "\0" in text[:1000]:
        raise ConfigError(name, [ConfigProblem("", "is not text: save it as UTF-8")])
    return text


def _read(file: Path, bytes_max: int) -> bytes:
    """Read up to `bytes_max` + 1 bytes. Raises OSError, also for devices and silent pipes."""
    fd = os.open(file, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    with os.fdopen(fd, "rb", buffering=0) as stream:
        kind = os.fstat(fd)
        if stat.S_ISCHR(kind.st_mode) or stat.S_ISBLK(kind.st_mode):
            raise OSError("it is a device, not a file")
        if kind.st_size > bytes_max:
            return bytes(bytes_max + 1)
        wait_s = PIPE_WAIT_S if stat.S_ISFIFO(file.lstat().st_mode) else None
        data = bytearray()
        while len(data) <= bytes_max:
            if not select.select([fd], [], [], wait_s)[0]:
                raise OSError(f"it is a pipe, and no data arrived for {PIPE_WAIT_S:g} s")
            part = stream.read(min(1 << 20, bytes_max + 1 - len(data)))
            if not part:
                break
            data += part
        return bytes(data)


def decode(data: bytes, errors: Errors = "replace") -> str:
    """Return the text of a file in UTF-8, UTF-16 or UTF-32, without its byte order mark.

    A byte that is invalid there, such as a Latin-1 letter in a comment, becomes `UNREADABLE`. With
    `errors="strict"`, it raises UnicodeDecodeError.
    """
    return data.decode(json.detect_encoding(data), errors)
