"""Read a configuration file as text. Shell.

The file's type, size and encoding are checked in that order, before any parsing.
"""

from __future__ import annotations

import codecs
import os
import select
import stat
from pathlib import Path

from hafw.errors import ConfigError, ConfigProblem

FILE_BYTES_MAX = 32 << 20
"""Twice what 100,000 rules need."""
PIPE_WAIT_S = 1.0
"""How long to wait for data from a named pipe. A shell's `<(command)` has no limit."""


def read_text(file: Path, *, bytes_max: int = FILE_BYTES_MAX, fallback: str | None = None) -> str:
    """Read a text file, using the encoding `fallback` if it is not UTF-8.

    Raises ConfigError if it is missing, unreadable, a device, too large or not text.
    """
    name = str(file)
    try:
        data = _read(file, bytes_max)
    except (OSError, ValueError) as error:  # ValueError: a name with a NUL byte.
        reason = getattr(error, "strerror", None) or str(error)
        raise ConfigError(name, [ConfigProblem("", f"cannot be read: {reason}")]) from None
    return text_of(name, data, bytes_max=bytes_max, fallback=fallback)


def text_of(name: str, data: bytes, *, bytes_max: int, fallback: str | None = None) -> str:
    """Check and decode what was read from a file or from standard input. Raises ConfigError."""
    if len(data) > bytes_max:
        message = f"is larger than {bytes_max >> 20} MiB, the most that such a file may have"
        raise ConfigError(name, [ConfigProblem("", message)])
    return _decode(name, data, fallback)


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


def _decode(name: str, data: bytes, fallback: str | None) -> str:
    """Decode UTF-8, UTF-16 with a byte order mark, or else `fallback`. Raises ConfigError."""
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        text = data.decode("utf-16" if is_utf16 else "utf-8-sig")
    except UnicodeDecodeError as error:
        if fallback is not None and not is_utf16 and b"\0" not in data[:1000]:
            return data.decode(fallback)
        line = data.count(b"\n", 0, error.start) + 1
        kind = "UTF-16" if is_utf16 else "UTF-8"
        message = f"is not {kind} text (byte 0x{data[error.start]:02x})"
        raise ConfigError(name, [ConfigProblem("", message, line)]) from None
    if "\0" in text[:1000]:
        message = "is not text, or is UTF-16 without a byte order mark: save it as UTF-8"
        raise ConfigError(name, [ConfigProblem("", message)])
    return text
