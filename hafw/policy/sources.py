"""Access to the files that make up a policy, on disk or in a pack. Shell.

A pack is `MAGIC`, a version byte, and a zlib-compressed JSON object. The object maps each file
name, as the policy writes it, to the file's text. The policy itself comes first.

hosts.yaml belongs to the policy beside which it lies. A pack with it has version 2, so that a
release which would ignore the file refuses the pack.
"""

from __future__ import annotations

import glob
import re
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path, PurePath

import msgspec

from hafw.base.errors import ConfigError, ConfigProblem
from hafw.config.text_file import FILE_BYTES_MAX, UNREADABLE, Errors, read_text
from hafw.policy.schema.nft_text import Line

MAGIC = b"\0hafw policy\0"
VERSION = 2
HOSTS_FILE = "hosts.yaml"
PACK_BYTES_MAX = 4 * FILE_BYTES_MAX
"""The maximum size of a pack after decompression."""
INCLUDES_MAX = 1024
_NO_BREAK_SPACE = re.compile(f"[\xa0{UNREADABLE}]")
"""In a file that is not UTF-8, the no-break space is unreadable."""
_INCLUDE = re.compile(r'\s*include\s+"([^"\0]+)"\s*;?\s*(?:#.*)?')


def _refused(file: str, message: str) -> ConfigError:
    """Return a ConfigError about a whole file."""
    return ConfigError(file, [ConfigProblem("", message)])


def is_pattern(name: str) -> bool:
    """Return True if a name is a glob pattern. A pack stores the matching names as its text."""
    return bool({*name} & {*"*?["})


def unpack(packed: bytes, file: str = "the pack") -> dict[str, str]:
    """Return the text of each file in a policy pack, by name. Raises ConfigError."""
    version = packed[len(MAGIC) :][:1]
    content = packed[len(MAGIC) + 1 :]
    if packed.startswith(MAGIC) and int.from_bytes(version) > VERSION:
        raise _refused(file, "was packed by a newer release of hafw")
    with suppress(zlib.error, ValueError):
        plain = (stream := zlib.decompressobj()).decompress(content, PACK_BYTES_MAX)
        if stream.eof and (texts := msgspec.json.decode(plain, type=dict[str, str])):
            return texts
    raise _refused(file, "is damaged")


def has_hosts(pack_file: Path) -> bool:
    """Return True if a stored pack has a hosts.yaml. This reads only the pack's beginning."""
    with suppress(OSError), pack_file.open("rb") as stream:
        return stream.read(len(MAGIC) + 1)[len(MAGIC) :] > b"\1"
    return False


def hosts_text(packed: bytes) -> str:
    """Return the hosts.yaml in a pack, or "" if it has none. Raises ConfigError."""
    return unpack(packed).get(HOSTS_FILE, "") if packed[len(MAGIC) :][:1] > b"\1" else ""


def with_hosts_text(packed: bytes, text: str) -> bytes:
    """Return a pack with another hosts.yaml. Raises ConfigError."""
    return Sources(Path(), unpack(packed) | {HOSTS_FILE: text}).packed()


class Sources:
    """A caching reader for a policy and the files that it names, from disk or from a pack.

    All methods raise ConfigError.
    """

    def __init__(self, file: Path, unpacked: Mapping[str, str] | None = None) -> None:
        self._texts = dict(unpacked or {})
        with suppress(OSError, ValueError):  # `read_text` reports the error later.
            if not unpacked and file.is_file():
                with file.open("rb") as stream:
                    if stream.read(len(MAGIC)) == MAGIC:
                        self._texts = unpack(MAGIC + stream.read(), str(file))
        self._packed = bool(self._texts)
        self.is_installed = self._packed
        """True if the policy is or was in force, and so may have input that is ignored."""
        self._directory = Path() if self._packed else file.parent
        self._includes = 0
        self.policy = next(iter(self._texts), file.name)

    def shown(self, name: str) -> str:
        """Return the path of a policy's file as error messages show it."""
        return str(self._directory / name)

    def text(self, name: str, bytes_max: int = FILE_BYTES_MAX, errors: Errors = "replace") -> str:
        """Return the text of one of the policy's files, reading it only once."""
        if name not in self._texts:
            if self._packed:
                raise _refused(name, "is not in the pack")
            self._texts[name] = read_text(
                self._directory / name, bytes_max=bytes_max, errors=errors
            )
        return self._texts[name]

    def hosts(self, in_force: str = "") -> str:
        """Return the text of hosts.yaml. Where that file is missing, the text `in_force` stays."""
        if self.policy == HOSTS_FILE:
            return ""
        file = self._directory / HOSTS_FILE
        is_on_disk = not self._packed and (file.is_symlink() or file.exists())
        if in_force and not is_on_disk:
            self._texts.setdefault(HOSTS_FILE, in_force)
        return self.text(HOSTS_FILE) if is_on_disk or HOSTS_FILE in self._texts else ""

    def nft_lines(self, name: str, within: tuple[str, ...] = ()) -> Iterator[Line]:
        """Yield the lines of an nft file with `include` expanded, relative to the policy's
        directory.
        """
        shown = self.shown(name)
        for number, content in enumerate(re.split("\r\n|\r|\n", self.text(name)), 1):
            line = Line(shown, number, _NO_BREAK_SPACE.sub(" ", content).rstrip())
            if (included := _INCLUDE.fullmatch(line.text)) is None:
                yield line
                continue
            for other in self.matching(str(PurePath(included[1]))):
                self._includes += 1
                if other in (*within, name) or self._includes > INCLUDES_MAX:
                    raise line.error(
                        1, f"includes form a cycle, or there are more than {INCLUDES_MAX}"
                    )
                yield from self.nft_lines(other, (*within, name))

    def matching(self, pattern: str) -> list[str]:
        """Return the file names that match a glob pattern, and remember them for the pack."""
        if not is_pattern(pattern):
            return [pattern]
        if not self._packed:
            found = sorted(glob.glob(pattern, root_dir=self._directory))
            self._texts[pattern] = "".join(
                f"{n}\n" for n in found if (self._directory / n).is_file()
            )
        return self.text(pattern).splitlines()

    def packed(self) -> bytes:
        """Return a pack of all files that have been read so far."""
        version = VERSION if self.hosts() else 1
        # hosts.yaml comes last, so that the same files always give the same pack.
        texts = sorted(self._texts.items(), key=lambda item: item[0] == HOSTS_FILE != self.policy)
        plain = msgspec.json.encode(dict(texts))
        if len(plain) >= PACK_BYTES_MAX:
            raise _refused(
                self.shown(self.policy), f"has more than {PACK_BYTES_MAX >> 20} MiB with its files"
            )
        return MAGIC + bytes([version]) + zlib.compress(plain)


def may_have_tests(file: Path) -> bool:
    """Return True if a policy or pack seems to have the key `tests`, without parsing its YAML."""
    with suppress(ConfigError):  # Loading it reports the error.
        sources = Sources(file)
        return re.search(r"""tests["']?\s*:""", sources.text(sources.policy)) is not None
    return False
