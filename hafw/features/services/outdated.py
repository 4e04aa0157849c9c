"""Recognize an outdated copy of a service's file. Pure.

An editor that was open during a colleague's apply saves the old text with its own edit. Nothing
records which version the editor had read, so only the lines can tell.
"""

from __future__ import annotations


def is_outdated_copy(earlier: bytes, in_force: bytes, edit: bytes) -> bool:
    """Return True if an edit starts from an earlier version, and lacks every change since.

    An edit that only removes lines is never outdated: that is how a new user is revoked.
    """
    earlier_lines = _settings(earlier)
    lines_in_force = _settings(in_force)
    edited_lines = _settings(edit)
    if earlier_lines == lines_in_force or edited_lines <= lines_in_force:
        return False
    if 2 * len(earlier_lines & edited_lines) <= len(earlier_lines):
        return False  # It is a different file, and no copy.
    removed = earlier_lines - lines_in_force
    added = lines_in_force - earlier_lines
    return removed <= edited_lines and added.isdisjoint(edited_lines)


def replaces_one_line(in_force: bytes, edit: bytes) -> bool:
    """Return True if an edit only replaces one line, as the correction of a typo does."""
    lines_in_force = _settings(in_force)
    edited_lines = _settings(edit)
    return len(lines_in_force - edited_lines) == len(edited_lines - lines_in_force) == 1


def _settings(content: bytes) -> set[bytes]:
    """Return a file's lines without comments, so that commenting out counts as a removal."""
    lines = map(bytes.strip, content.removeprefix(b"\xef\xbb\xbf").splitlines())
    return {line for line in lines if line and not line.startswith(b"#")}
