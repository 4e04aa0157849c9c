"""Read the options that Debian's unit gives to dnsmasq, and find the files that it reads.

The syntax is that of `read_file` in dnsmasq's src/option.c. Only the options in `_NAMES` are
parsed, so a block list of many lines costs little. `dnsmasq --test` judges the syntax.
"""

from __future__ import annotations

import os  # noqa: TID251 - only for the encoding of paths
import posixpath
import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from hafw.features.services.file_view import FileView, absolute, printable, real_path

MAIN_FILE = "/etc/dnsmasq.conf"
DIRECTORY = "/etc/dnsmasq.d"
DEFAULTS_FILE = "/etc/default/dnsmasq"
HOSTS_FILE = "/etc/hosts"
RESOLV_CONF = "/etc/resolv.conf"
RESOLVCONF_PROGRAM = "/sbin/resolvconf"
RESOLVCONF_FILE = "/run/dnsmasq/resolv.conf"
"""If that program is installed, Debian's unit makes dnsmasq read this file."""
FILES_MAX = 1000
"""The most files with options that are followed."""
DEPTH_MAX = 32

INCLUDES = ("conf-file", "conf-dir")
_DATA = (
    "addn-hosts", "hostsdir", "dhcp-hostsfile", "dhcp-hostsdir", "dhcp-optsfile", "dhcp-optsdir",
    "servers-file", "resolv-file", "dhcp-script", "dhcp-luascript", "conf-script", "tftp-root",
)  # fmt: skip
"""The options that name a file or a directory that dnsmasq reads."""
_BARE_LINES = {
    "dhcp-optsfile": "dhcp-option",
    "dhcp-optsdir": "dhcp-option",
    "dhcp-hostsfile": "dhcp-host",
    "dhcp-hostsdir": "dhcp-host",
}
"""The options whose files have the value of another option on each line."""
_NAMES = (
    *INCLUDES, *_DATA, "no-hosts", "read-ethers", "port", "interface", "except-interface",
    "listen-address", "bind-interfaces", "no-dhcp-interface", "no-dhcpv4-interface",
    "no-dhcpv6-interface", "dhcp-range", "dhcp-option", "dhcp-option-force", "dhcp-host",
    "dhcp-relay", "dhcp-leasefile", "dhcp-lease-max", "enable-ra", "log-facility", "tftp-no-fail",
    "dhcp-mac", "dhcp-match", "dhcp-vendorclass", "dhcp-userclass", "tag-if", "dhcp-boot",
    "dhcp-ignore", "no-resolv",
)  # fmt: skip
_FOR_ALL_NAMES = r"(?:server|address|local)(?=\s*=\s*(?:[^/\s]|/[#.]/))"
"""The options that say where all names resolve. Those for one domain can be very many."""
_OPTION = re.compile(rf"[ \t\r\f\v]*({'|'.join(_NAMES)}|{_FOR_ALL_NAMES})(?![\w-])")
_IGNORES_RESOLVCONF = re.compile(rb"""(?m)^\s*(?:export\s+)?IGNORE_RESOLVCONF=["']?yes""")
_PIECE = re.compile(r'"((?:[^"\\]|\\.)*)"|(?<!\S)(#.*)|(,)|([^",#]+|.)')
"""Quoted text, a comment, a comma, or other text."""
_VARIABLE = re.compile(r"\s*(?:export\s+)?([A-Z_]+)=(.*)")
_VARIABLE_OPTIONS = {
    "CONFIG_DIR": "conf-dir",
    "DNSMASQ_INTERFACE": "interface",
    "DNSMASQ_EXCEPT": "except-interface",
    "DHCP_LEASE": "dhcp-leasefile",
}
_SHORT_OPTIONS = {
    "C": "conf-file", "7": "conf-dir", "i": "interface", "I": "except-interface",
    "a": "listen-address", "z": "bind-interfaces", "2": "no-dhcp-interface", "F": "dhcp-range",
    "O": "dhcp-option", "p": "port", "l": "dhcp-leasefile", "H": "addn-hosts", "h": "no-hosts",
    "R": "no-resolv", "r": "resolv-file", "S": "server",
}  # fmt: skip


class Option(NamedTuple):
    """One option, with the parts of its value between the commas."""

    name: str
    values: tuple[str, ...]
    file: str
    line: int

    @property
    def place(self) -> str:
        """The file and the line, as words for a message."""
        return f"{printable(self.file)}, line {self.line}"

    @property
    def path(self) -> str:
        """The file or directory that the option names."""
        return absolute(self.values[0])


class DnsmasqFiles:
    """All of dnsmasq's options on one gateway, and the files that they come from."""

    def __init__(self, view: FileView) -> None:
        self._view = view
        self._seen: set[str] = set()
        self.options: list[Option] = []
        self.option_files: list[str] = []
        self.repeated: list[str] = []
        """The files that dnsmasq skips, because it has read them under another name."""
        self.missing: list[Option] = []
        """The includes that lead nowhere, with which dnsmasq does not start."""
        for option in arguments(view):
            self._add(option, 0)

    def named(self, *names: str) -> list[Option]:
        """Return the options with these names, in the order in which they were read."""
        return [option for option in self.options if option.name in names]

    def values(self, *names: str) -> list[str]:
        """Return the values of all options with these names."""
        return [value for option in self.named(*names) for value in option.values]

    def paths(self) -> list[str]:
        """Return every file that decides what dnsmasq serves, except for its leases."""
        paths = [DEFAULTS_FILE, *self.option_files]
        if not self.named("no-hosts"):
            paths.append(HOSTS_FILE)
        if self.named("read-ethers"):
            paths.append("/etc/ethers")
        for option in self.named(*_DATA):
            # Each gateway may rightly have its own upstream servers, which another program writes.
            is_written = real_path(option.path).startswith(("/run/", RESOLV_CONF))
            if not (option.name == "resolv-file" and is_written):
                paths += self._files_of(option)
        return paths

    def upstream_files(self) -> list[str]:
        """Return the files of which one must name an upstream server. There may be no need."""
        if self.named("no-resolv", "server", "address", "local", "servers-file", "conf-script"):
            return []
        if self.values("port")[-1:] == ["0"]:
            return []
        return self.resolv_files()

    def resolv_files(self) -> list[str]:
        """Return the files from which dnsmasq may take upstream servers."""
        if self.named("no-resolv"):
            return []
        files = [option.path for option in self.named("resolv-file")]
        has_resolvconf = self._view.size(RESOLVCONF_PROGRAM) is not None
        if has_resolvconf and not _IGNORES_RESOLVCONF.search(
            self._view.read(DEFAULTS_FILE) or b""
        ):
            files.append(RESOLVCONF_FILE)
        return files or [RESOLV_CONF]

    def _add(self, option: Option, depth: int) -> None:
        """Take an option, and those of the files that it names."""
        self.options.append(option)
        if option.name in INCLUDES and option.values[0] and depth < DEPTH_MAX:
            self._include(option, depth)
        elif option.name in _BARE_LINES:
            for path in self._files_of(option):
                for number, line in enumerate(_lines(self._view.read(path)), 1):
                    values = split_values(line)
                    self.options.append(Option(_BARE_LINES[option.name], values, path, number))

    def _include(self, option: Option, depth: int) -> None:
        """Read the files of a `conf-file` or `conf-dir`."""
        if option.name == "conf-dir":
            exists = self._view.is_directory(option.path)
        else:
            exists = self._view.size(option.path) is not None or option.path == os.devnull
        if not exists:
            self.missing.append(option)
            return
        for path in self._files_of(option):
            if real_path(path) in self._seen:
                self.repeated.append(path)
            elif len(self.option_files) < FILES_MAX:
                self._seen.add(real_path(path))
                self.option_files.append(path)
                for included in parse_options(self._view.read(path) or b"", path):
                    self._add(included, depth + 1)

    def _files_of(self, option: Option) -> list[str]:
        """Return the file that an option names, or the files that it takes from a directory."""
        if not option.values[0]:
            return []
        if not self._view.is_directory(option.path):
            return [option.path]
        suffixes = option.values[1:] if option.name == "conf-dir" else ()
        files = self._view.files_in(option.path)
        return [path for path in files if _is_read(posixpath.basename(path), suffixes)]


def parse_options(content: bytes, path: str) -> Iterator[Option]:
    """Yield the options of a file that hafw knows."""
    for number, line in enumerate(_lines(content), 1):
        if found := _OPTION.match(line):
            value = line[found.end() :].lstrip().removeprefix("=")
            yield Option(found[1], split_values(value), path, number)


def split_values(text: str) -> tuple[str, ...]:
    """Return the parts of an option's value, without quotes and the comment. There is one or more.

    dnsmasq reads a line as a C string of limited length.
    """
    values = [""]
    for quoted, _comment, comma, plain in _PIECE.findall(text[:1024].partition("\0")[0]):
        if comma:
            values.append("")
        else:
            values[-1] += plain or re.sub(r'\\(["\\])', r"\1", quoted)
    return tuple(value.strip() for value in values)


def redirected(content: bytes, root: str) -> bytes:
    """Return a file whose includes lead to the same paths below `root`, line for line."""
    lines = _lines(content)
    for option in parse_options(content, ""):
        if option.name in INCLUDES and option.values[0] and option.path != os.devnull:
            values = (root + option.path, *option.values[1:])
            escaped = [re.sub(r'(["\\])', r"\\\1", value) for value in values if value]
            lines[option.line - 1] = f"{option.name}=" + ",".join(f'"{text}"' for text in escaped)
    return os.fsencode("\n".join(lines))


def _lines(content: bytes | None) -> list[str]:
    """Return the lines of a file, in any encoding."""
    return os.fsdecode(content or b"").split("\n")


def _is_read(name: str, suffixes: tuple[str, ...]) -> bool:
    """Return True if dnsmasq takes a file from a directory, given the suffixes of a `conf-dir`."""
    if name.startswith(".") or name.endswith("~") or (name[0] == name[-1] == "#"):
        return False
    wanted = tuple(suffix[1:] for suffix in suffixes if suffix.startswith("*") and suffix != "*")
    ignored = tuple(suffix for suffix in suffixes if suffix and not suffix.startswith("*"))
    return (not wanted or name.endswith(wanted)) and not name.endswith(ignored)


def arguments(view: FileView) -> list[Option]:
    """Return the options that Debian's /usr/share/dnsmasq/systemd-helper starts dnsmasq with.

    The main file counts as one of them. hafw runs no shell, so it skips a value with a variable.
    """
    content = view.read(DEFAULTS_FILE)
    if content is None:
        content = b""
        if view.is_directory(DIRECTORY):
            content = os.fsencode(f"CONFIG_DIR={DIRECTORY},.dpkg-dist,.dpkg-old,.dpkg-new")
    by_variable: dict[str, list[Option]] = {}
    for number, line in enumerate(_lines(content), 1):
        found = _VARIABLE.match(line)
        if found is None:
            continue
        variable = found[1]
        words = []
        with suppress(ValueError):
            words = " ".join(shlex.split(found[2][:4096], comments=True)[:1]).split()
        if variable == "DNSMASQ_OPTS":
            pairs = list(_command_line(words))
        elif variable in _VARIABLE_OPTIONS:
            pairs = [(_VARIABLE_OPTIONS[variable], word) for word in words]
        else:
            continue
        options = []
        for name, text in pairs:
            if set(text).isdisjoint("$`"):
                options.append(Option(name, split_values(text), DEFAULTS_FILE, number))
        if re.search(rf"\$\{{?{variable}", found[2]):
            options = by_variable.get(variable, []) + options
        by_variable[variable] = options
    taken = [option for options in by_variable.values() for option in options]
    has_other_file = any(option.name == "conf-file" for option in taken)
    if not has_other_file and view.size(MAIN_FILE) is not None:
        taken.append(Option("conf-file", (MAIN_FILE,), DEFAULTS_FILE, 0))
    return taken


def _command_line(words: list[str]) -> Iterator[tuple[str, str]]:
    """Yield the name and the value of each known option among dnsmasq's arguments."""
    for word, following in zip(words, [*words[1:], ""], strict=False):
        name = value = ""
        if word.startswith("--"):
            name, _, value = word[2:].partition("=")
        elif word.startswith("-"):
            name = _SHORT_OPTIONS.get(word[1:2], "")
            value = word[2:]
        if name in (*_NAMES, "server"):
            yield name, value or ("" if following.startswith("-") else following)
