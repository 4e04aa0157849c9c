"""Give a service the revision's files before it starts, and keep the edits (ADR 0078). Shell.

Operators edit a service's files where the program reads them. Whoever starts a service therefore
calls `set_aside` first: hafwd, hafw-roled, or systemd by running this module. It needs no hafwd.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable

from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.features.services.disk import stored_bundle
from hafw.features.services.installer import (
    LOCK_WAIT_S,
    FileInstaller,
    InstallReport,
    writing_lock,
)
from hafw.ledger.files import PolicyStore


def set_aside(
    paths: NodePaths, services: Iterable[str], *, wait_s: float = LOCK_WAIT_S
) -> InstallReport:
    """Replace the services' edited files with those of the installed revision."""
    report = InstallReport([], {}, {})
    try:
        with writing_lock(paths, wait_s):
            store = PolicyStore(paths)
            installer = FileInstaller(paths, store)
            bundle = stored_bundle(store, installer.record.bundle)
            for service in services:
                installer.restore(bundle, service, report)
    except StateError as error:
        report.errors[""] = str(error)
    return report


def main() -> None:
    """Set the edits of one service aside, and tell the unit's journal."""
    node, service = sys.argv[1:]
    report = set_aside(NodePaths(node), [service])
    lines = list(report.errors.values())
    for path in report.written:
        line = f"{path} had changes that were not applied, and is that of the revision again"
        if path in report.copies:
            line += f"; the edit is kept as {report.copies[path]}"
        lines.append(line)
    for line in lines:
        sys.stderr.write(f"hafw: {line}\n")


if __name__ == "__main__":
    main()
