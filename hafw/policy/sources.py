"""The files that a policy consists of: on disk, or packed into one. Shell.

A pack is `MAGIC`, one byte of version, and zlib of a JSON object: each file's text by the name
that the policy knows it by, the policy itself first.
"""

from __future__ import annotations

import glob
import re
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path, PurePath

import msgspec

from hafw.config.text_file import FILE_BYTES_MAX, read_text
from hafw.errors import ConfigError, ConfigProblem
from hafw.policy.file.nft_text import Line

MAGIC, VERSION = b"\0hafw policy\0", 1
PACK_BYTES_MAX = 4 * FILE_BYTES_MAX
"""Unpacked."""
INCLUDES_MAX = 1024
_INCLUDE = re.compile(r'\s*include\s+"([^"\0]+)"\s*;?\s*(?:#.*)?')


def _refused(file: str, message: str) -> ConfigError:
    return ConfigError(file, [ConfigProblem("", message)])


def is_pattern(name: str) -> bool:
    """Its text in a pack is the names that an `include` has found."""
    return bool({*name} & {*"*?["})


def unpack(packed: bytes, file: str = "the pack") -> dict[str, str]:
    """Raises ConfigError."""
    version, content = packed[len(MAGIC) :][:1], packed[len(MAGIC) + 1 :]
    if packed.startswith(MAGIC) and int.from_bytes(version) > VERSION:
        raise _refused(file, "was packed by a newer release of hafw")
    with suppress(zlib.error, ValueError):
        plain = (stream := zlib.decompressobj()).decompress(content, PACK_BYTES_MAX)
        if stream.eof and (texts := msgspec.json.decode(plain, type=dict[str, str])):
            return texts
    raise _refused(file, "is damaged")


class Sources:
    """Of a policy.yaml or a pack. Each file is read once. All methods raise ConfigError."""

    def __init__(self, file: Path, unpacked: Mapping[str, str] | None = None) -> None:
        self._texts = dict(unpacked or {})
        with suppress(OSError, ValueError):  # `read_text` has the words.
            if not unpacked and file.is_file():
                with file.open("rb") as stream:
                    if stream.read(len(MAGIC)) == MAGIC:
                        self._texts = unpack(MAGIC + stream.read(), str(file))
        self._packed = bool(self._texts)
        self._folder = Path() if self._packed else file.parent
        self._includes = 0
        self.policy = next(iter(self._texts), file.name)

    def shown(self, name: str) -> str:
        """In errors."""
        return str(self._folder / name)

    def text(self, name: str, bytes_max: int = FILE_BYTES_MAX, fallback: str | None = None) -> str:
        if name not in self._texts:
            if self._packed:
                raise _refused(name, "is not in the pack")
            self._texts[name] = read_text(
                self._folder / name, bytes_max=bytes_max, fallback=fallback
            )
        return self._texts[name]

    def nft_lines(self, name: str, within: tuple[str, ...] = ()) -> Iterator[Line]:
        """With what it includes, which is named relative to the policy too."""
        shown = self.shown(name)
        for number, words in enumerate(
            re.split("\r\n|\r|\n", self.text(name, fallback="latin-1")), 1
        ):
            line = Line(shown, number, words.replace("\xa0", " ").rstrip())
            if (included := _INCLUDE.fullmatch(line.text)) is None:
                yield line
                continue
            for other in self.matching(str(PurePath(included[1]))):
                self._includes += 1
                if other in (*within, name) or self._includes > INCLUDES_MAX:
                    raise line.error(
                        1, f"includes go in a circle, or are more than {INCLUDES_MAX}"
                    )
                yield from self.nft_lines(other, (*within, name))

    def matching(self, pattern: str) -> list[str]:
        """What a pattern has found is kept under its name, for whoever has the pack alone."""
        if not is_pattern(pattern):
            return [pattern]
        if not self._packed:
            found = sorted(glob.glob(pattern, root_dir=self._folder))
            self._texts[pattern] = "".join(f"{n}\n" for n in found if (self._folder / n).is_file())
        return self.text(pattern).splitlines()

    def packed(self) -> bytes:
        """All that was read."""
        plain = msgspec.json.encode(self._texts)
        if len(plain) >= PACK_BYTES_MAX:
            raise _refused(
                self.shown(self.policy), f"has more than {PACK_BYTES_MAX >> 20} MiB with its files"
            )
        return MAGIC + bytes([VERSION]) + zlib.compress(plain)
