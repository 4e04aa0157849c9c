"""The version of this build. setup.py runs this file too, so it imports nothing from hafw. Shell.

The file VERSION names a release, such as ``0.9.0``, or the work towards it, ``0.9.0.dev``. Only
the commit that writes a release there gets the bare number. Other builds add the commit's count
and hash, or a hash of the sources, so that `status` can tell them apart during an upgrade.
docs/operating/upgrade.md lists the forms.

The version is for people. Nodes decide what they can exchange by the versions of their protocols.
"""

from __future__ import annotations

import hashlib
import re
import subprocess
from contextlib import suppress
from functools import cache
from pathlib import Path

RELEASE = (Path(__file__).parents[1] / "VERSION").read_text("utf-8").strip()
_PACKAGES = ("bpf", "cluster", "hafw", "sync")
_SOURCES = (".py", ".pyx", ".pxi", ".c", ".h")


@cache
def running_version() -> str:
    """Return the version of the code that runs, which in a checkout changes with each commit."""
    root = Path(__file__).resolve().parents[2]
    if not (root / "setup.py").exists():
        for file in root.glob("hafw-*.dist-info/METADATA"):
            if found := metadata_version(file):
                return found
        from importlib.metadata import PackageNotFoundError, version  # It takes 1.5 MiB.

        with suppress(PackageNotFoundError):
            return version("hafw")
    return source_version(root)


def source_version(root: Path) -> str:
    """Return the version of a checkout, an unpacked sdist or a plain copy of the sources."""
    return _from_git(root) or metadata_version(root / "PKG-INFO") or _from_contents(root)


def _from_git(root: Path) -> str | None:
    """Return the version from the commit count and hash, or None outside a git checkout."""
    if not (root / ".git").exists():  # Else git would answer for a repository around this one.
        return None

    def git(*words: str) -> str:
        """Run git in the checkout and return its output."""
        # The directory may belong to another user, but its code is trusted: it is running.
        command = ["git", "-c", f"safe.directory={root}", "--no-optional-locks", *words]
        done = subprocess.run(command, cwd=root, capture_output=True, text=True, check=True)
        return done.stdout.strip()

    try:
        count = git("rev-list", "--count", "HEAD")
        commit = git("rev-parse", "HEAD")[:7]
        dirty = ".dirty" if git("status", "--porcelain", "--untracked-files=no") else ""
        if RELEASE.endswith(".dev"):
            return f"{RELEASE}{count}+g{commit}{dirty}"
        # This prints nothing for a merge, or for the first commit of a shallow clone.
        if not dirty and git("diff-tree", "-r", "HEAD", "--", "hafw/VERSION"):
            return RELEASE
    except (OSError, subprocess.CalledProcessError):
        return None
    return f"{RELEASE}.post{count}+g{commit}{dirty}"


def metadata_version(file: Path) -> str | None:
    """Return the version in a PKG-INFO or METADATA file, or None if there is none."""
    try:
        found = re.search(r"(?m)^Version: (\S+)$", file.read_text("utf-8"))
    except OSError:
        return None
    return found[1] if found else None


def _from_contents(root: Path) -> str:
    """Return a version made from a hash of the source files."""
    digest = hashlib.sha256()
    for package in _PACKAGES:
        for file in sorted((root / package).rglob("*")):
            if file.suffix in _SOURCES:
                digest.update(hashlib.sha256(file.read_bytes()).digest())
    count = "0" if RELEASE.endswith(".dev") else ""
    # With a letter first, PEP 440 does not take the hash for a number and drop its leading zeros.
    return f"{RELEASE}{count}+src{digest.hexdigest()[:7]}"
