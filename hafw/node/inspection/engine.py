"""Find the process that reads the inspection queues, and check Suricata's settings. Shell.

Suricata connects to a socket that appears after its start only at its next drop. A missing
connection therefore proves nothing, and its configuration files are read instead.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import chain, pairwise
from pathlib import Path
from typing import NamedTuple

from hafw.kernel.nfqueue import socket_inode
from hafw.process.instance import process_state

FILES_MAX = 16
FILE_BYTES_MAX = 1 << 20
_DEFAULT_FILES = ("/etc/suricata/suricata.yaml", "/usr/local/etc/suricata/suricata.yaml")
_WORD = re.compile(r"[\w./+@-]+")
_SURVIVABLE = ("ignore", "pass-packet", "pass-flow", "bypass")


class Engine(NamedTuple):
    """The engine's user and process, and the mistakes in its settings if it is Suricata."""

    uid: int = 0
    lacks_drop_log: bool = False
    drops_after_gaps: bool = False
    pid: int = 0

    def is_stopped(self) -> bool:
        """Return True if a signal has stopped the process. An idle queue does not show that."""
        state = process_state(self.pid)
        return state is not None and state[0] == "T"


def examine_engine(port_id: int, sockets: Collection[Path]) -> Engine:
    """Examine the process that has a netlink port. Its drop log should go to one of `sockets`."""
    with suppress(OSError):  # The engine has ended.
        if process := _owner(port_id):
            return examine_process(process, sockets)._replace(pid=int(process.name))
    return Engine()


def examine_process(process: Path, sockets: Collection[Path]) -> Engine:
    """Examine the engine that has this directory in /proc. Raises OSError."""
    uid = process.stat().st_uid
    program, *arguments = os.fsdecode((process / "cmdline").read_bytes()).split("\0")
    if Path(program).name != "suricata":
        return Engine(uid)
    words = [*_file_words(process, arguments), *_WORD.findall(" ".join(arguments))]
    settings = {key.rpartition(".")[2]: value for key, value in pairwise(words)}
    policy = settings.get("error-policy") or settings.get("exception-policy")
    joins_midway = settings.get("midstream", "").lower() in ("true", "yes")
    names = {f"{prefix}{socket}" for socket in sockets for prefix in ("", "/var")}
    return Engine(uid, names.isdisjoint(words), joins_midway and policy not in _SURVIVABLE)


def _owner(port_id: int) -> Path | None:
    """Return the /proc directory of a netfilter socket's process. Its port is often its pid."""
    wanted = f"socket:[{socket_inode(port_id)}]"
    for process in chain([Path(f"/proc/{port_id}")], Path("/proc").glob("[0-9]*")):
        with suppress(OSError):
            for descriptor in (process / "fd").iterdir():
                with suppress(FileNotFoundError):
                    if str(descriptor.readlink()) == wanted:
                        return process
    return None


def _file_words(process: Path, arguments: list[str]) -> Iterator[str]:
    """Yield the words of Suricata's main file and of those that it includes, without comments."""
    parts = [part for argument in arguments for part in argument.split("=", 1)]
    main = [Path(value) for option, value in pairwise(parts) if option == "-c"]
    files = main or [Path(name) for name in _DEFAULT_FILES]
    directory = files[0].parent
    files += [directory / value for option, value in pairwise(parts) if option == "--include"]
    for file in files:
        words = _WORD.findall(re.sub(r"#.*", "", _read(process, file)))
        yield from words
        for word in words:
            if word.endswith((".yaml", ".yml")) and len(files) < FILES_MAX:
                files.append(directory / word)


def _read(process: Path, file: Path) -> str:
    """Return the start of a regular file as a process sees it, or "" if it cannot be read."""
    path = process / ("root" if file.is_absolute() else "cwd") / str(file).lstrip("/")
    with suppress(OSError):
        if path.is_file():
            with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as stream:
                return os.fsdecode(stream.read(FILE_BYTES_MAX) or b"")
    return ""
