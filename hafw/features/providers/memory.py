"""Keep what a gateway knows about a line, across restarts of hafwd and across boots. Shell.

The facts are in /run, because no clock tells for how long a gateway was off. Only what has to be
ended is on disk: the PPPoE session, and the networks that hosts were told.
"""

from __future__ import annotations

import math
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from hafw.base.durable import replace_file
from hafw.base.paths import NodePaths
from hafw.features.providers.facts import Facts
from hafw.features.providers.program_files import VALID_S_MAX
from hafw.features.providers.programs import remove_programs


class _Stored(msgspec.Struct):
    """The content of both files."""

    identity: str = ""
    facts: Facts = {}
    advertised: dict[str, dict[str, float]] = {}
    prefix: str = ""


class LineMemory:
    """The facts and the advertised networks of one line. Facts of another `identity` are lost."""

    def __init__(self, paths: NodePaths, name: str, identity: str, *, now: float) -> None:
        self._volatile = paths.providers / name / "facts"
        self._durable = paths.lib / f"provider-{name}"
        self._identity = identity
        self._saved: dict[Path, bytes] = {}
        stored = self._read(self._volatile)
        if stored is None:
            stored = self._read(self._durable) or _Stored()
            for ends in stored.advertised.values():
                retired = [network for network, end in ends.items() if end < math.inf]
                ends.update(dict.fromkeys(retired, now + VALID_S_MAX))
        self.facts = stored.facts if stored.identity == identity else {}
        if stored.identity not in ("", identity):
            remove_programs(self._volatile.parent)  # Their reports are about the former line.
            self._saved = {}
        self.advertised = stored.advertised
        """See `hafw.features.providers.plan.advertised_networks`."""
        self.prefix = stored.prefix
        """The prefix that was in use last."""

    def save(self) -> None:
        """Write what has changed. A full disk only makes the gateway forget at its next boot."""
        everything = _Stored(self._identity, self.facts, self.advertised, self.prefix)
        self._write(self._volatile, everything)
        lasting = _Stored(self._identity, prefix=self.prefix)
        if session := self.facts.get("session"):
            lasting.facts["session"] = replace(session, origin="", learnt_at=-math.inf)
        for segment, ends in self.advertised.items():
            # The ends of retired networks mean nothing after a boot.
            lasting.advertised[segment] = {
                network: end if end == math.inf else 0.0 for network, end in ends.items()
            }
        self._write(self._durable, lasting)

    def _read(self, file: Path) -> _Stored | None:
        """Return the content of a file, or None if it is missing or damaged."""
        with suppress(OSError, msgspec.DecodeError, ValueError):
            content = file.read_bytes()
            stored = msgspec.msgpack.decode(content, type=_Stored)
            self._saved[file] = content
            return stored
        return None

    def _write(self, file: Path, stored: _Stored) -> None:
        """Replace a file unless it has this content."""
        content = msgspec.msgpack.encode(stored)
        if content != self._saved.get(file):
            with suppress(OSError):
                replace_file(file, content, mode=0o600, durable=False)
                self._saved[file] = content
