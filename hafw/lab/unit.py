"""Give a lab's hafwd the capabilities of the packaged one, so that a missing one shows there."""

from __future__ import annotations

from pathlib import Path

UNIT = Path(__file__).with_name("hafwd.service")
"""A link to debian/hafwd.service. A wheel has a copy."""


def unit_capabilities() -> list[str]:
    """Return the unit's `CapabilityBoundingSet`, with the names that setpriv(1) uses."""
    names = []
    for line in UNIT.read_text().replace("\\\n", " ").splitlines():
        key, _, value = line.partition("=")
        if key == "CapabilityBoundingSet":
            names += value.split()
    return [name.removeprefix("CAP_").lower() for name in names]


def as_in_unit() -> list[str]:
    """Return the start of a command that runs with the unit's capabilities and no others."""
    kept = ",+".join(["-all", *unit_capabilities()])
    return ["setpriv", f"--bounding-set={kept}", "--inh-caps=-all", "--no-new-privs"]
