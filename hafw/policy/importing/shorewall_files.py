"""The files of a shorewall folder as rows of columns, with their variables put in. Reads them.

Shorewall's files may hold shell and Perl. Nothing is run here: what needs that is refused.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from hafw.config.text_file import read_text
from hafw.errors import ConfigError
from hafw.policy.importing.report import Origin, numbered_lines

INCLUDES_DEEP_MAX = 4
Row = tuple[Origin, list[str]]


def too_hard(origin: Origin, what: str) -> ConfigError:
    hint = "import what `iptables-save` prints while shorewall runs"
    return origin.error(f"{what} is more than a simple shorewall setup has", hint)


class Folder:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.variables: dict[str, str] = {}
        for name in ("params", "shorewall.conf", "shorewall6.conf"):
            for origin in self.lines(name):
                found = re.fullmatch(r"(?:export )?(\w+)=(.*)", origin.text)
                if not found:
                    raise too_hard(origin, "a command of the shell")
                self.variables[found[1]] = self._put_in(found[2].strip("\"'"))

    def is_on(self, option: str) -> bool:
        return self.variables.get(option, "").lower() in ("yes", "on")

    def _put_in(self, text: str) -> str:
        return re.sub(
            r"\$\{(\w+)\}|\$(\w+)", lambda f: self.variables.get(f[1] or f[2], f[0]), text
        )

    def lines(self, name: str | Path, depth: int = 0) -> Iterator[Origin]:
        """None of a file that is not there."""
        file, begun = self.path / name, ""
        is_there = depth or file.exists() or file.is_symlink()
        text = read_text(file, fallback="latin-1") if is_there else ""
        for numbered in numbered_lines(str(file), text.rstrip()):
            line = numbered.text.partition("#")[0].rstrip()
            line = begun + (line.lstrip() if begun.endswith((",", ":")) else line)
            begun = line[:-1] if line.endswith("\\") else ""
            origin = Origin(str(file), numbered.line, " ".join(line.split()))
            if begun or not origin.text or re.match(r"(?i)\??(comment|format)\b", origin.text):
                continue
            if found := re.fullmatch(r"(?i)\??include (\S+)", origin.text):
                if depth >= INCLUDES_DEEP_MAX:
                    raise origin.error("files include each other too deeply")
                yield from self.lines(re.sub(r"^/etc/shorewall6?/", "", found[1]), depth + 1)
            else:
                yield origin
        if begun:
            raise origin.error("the last line ends with a backslash", "is the file cut off?")

    def rows(self, name: str | Path, columns: int) -> Iterator[Row]:
        """With so many columns; "" for one that is left out."""
        section, skipping = "NEW", []
        for origin in self.lines(name):
            words = self._put_in(origin.text).split() or [""]
            directive = words[0].lower().lstrip("?")
            if directive == "section":
                section = words[-1]
            elif directive == "if" and "_HELPER" in origin.text:  # Macros ask for helpers so.
                skipping.append(True)
            elif directive in ("else", "endif") and skipping:
                skipping[-1:] = [False] * (directive == "else")
            elif not any(skipping):
                if section != "NEW":
                    raise too_hard(origin, f"section {section}")
                hard = [w for w in words if re.search(r"^\?|[$`{;%^]", w)] + words[columns:]
                if set(hard) - {"-"}:
                    raise too_hard(origin, next(word for word in hard if word != "-"))
                yield origin, [*("" if w == "-" else w for w in words), *[""] * columns][:columns]
