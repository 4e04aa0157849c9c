"""Build the files of a release into dist/release. ``make release`` runs this script.

The wheels are built from the sdist, and the Debian package from the native wheel. All files thus
have one version, and none contains the remains of an earlier build.
"""

from __future__ import annotations

import hashlib
import platform
import shutil
import sys
import tempfile
from email.utils import formatdate
from pathlib import Path

from build import ROOT, release, run

WHEEL_COMPANIONS = ("requirements/run.txt", "debian/hafwd.service", "debian/hafw-boot.service")
BUILD_SDIST = """
import os, sys
from setuptools.build_meta import build_sdist
os.chdir(sys.argv[1])
build_sdist(sys.argv[2])
"""


def main() -> None:
    """Build the release, and replace dist/release only when the new one is complete."""
    target = ROOT / "dist/release"
    target.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent) as temporary:
        stage = Path(temporary, "release")
        build_release(stage)
        shutil.rmtree(target, ignore_errors=True)
        stage.rename(target)
    sys.stderr.write(f"the release is in {target}\n")


def build_release(stage: Path) -> None:
    """Build all files of the release in the directory `stage`."""
    repository = stage / "apt" / release(platform.freedesktop_os_release()).removeprefix("+")
    repository.mkdir(parents=True)

    sys.stderr.write("building the sdist\n")
    run(sys.executable, "-c", BUILD_SDIST, ROOT, stage, HAFW_SKIP_NATIVE="1")
    (sdist,) = stage.glob("*.tar.gz")

    sys.stderr.write("building the wheels, which can take two minutes\n")
    # With its cache, pip would take the first wheel for the second.
    pip = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-cache-dir", "--no-deps"]
    pip += ["--disable-pip-version-check", "--no-build-isolation", "--wheel-dir", stage, sdist]
    run(*pip, HAFW_SKIP_NATIVE="")
    (native_wheel,) = stage.glob("*.whl")
    run(*pip, HAFW_SKIP_NATIVE="1")

    sys.stderr.write("building the Debian package\n")
    run(sys.executable, ROOT / "debian/build.py", native_wheel, "--into", repository)
    write_apt_index(repository)

    for name in ("CHANGELOG.md", *WHEEL_COMPANIONS):
        shutil.copy(ROOT / name, stage)
    write_checksums(stage)


def write_apt_index(directory: Path) -> None:
    """Turn a directory of packages into a flat, unsigned repository (see sources.list(5))."""
    paragraphs = [
        f"{run('dpkg-deb', '--field', package)}\n"
        f"Filename: ./{package.name}\n"
        f"Size: {package.stat().st_size}\n"
        f"SHA256: {sha256(package)}\n"
        for package in sorted(directory.glob("*.deb"))
    ]
    index = directory / "Packages"
    index.write_text("\n".join(paragraphs))
    (directory / "Release").write_text(
        "Origin: hafw\n"
        f"Date: {formatdate(usegmt=True)}\n"
        f"SHA256:\n {sha256(index)} {index.stat().st_size} Packages\n"
    )


def write_checksums(directory: Path) -> None:
    """Write SHA256SUMS for all files under `directory`, in the format of sha256sum(1)."""
    files = sorted(path for path in directory.rglob("*") if path.is_file())
    lines = [f"{sha256(file)}  {file.relative_to(directory)}\n" for file in files]
    (directory / "SHA256SUMS").write_text("".join(lines))


def sha256(file: Path) -> str:
    """Return a file's SHA-256 hash in hexadecimal."""
    return hashlib.sha256(file.read_bytes()).hexdigest()


if __name__ == "__main__":
    main()
