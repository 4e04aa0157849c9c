"""Build the files of a release into dist/release, or sign them. ``make release`` runs this script.

Everything is built from the sdist, so all files have one version. The Debian packages, the native
wheels and the witness images are built in systems of `debian/inside`.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from email.utils import formatdate
from pathlib import Path

from build import HERE, ROOT, run, source_date

SUITES = ("trixie", "bookworm")
"""The Debian releases that get a package. The witness images are based on the first."""
BUILD_PACKAGE = """
apt-get update -qq
apt-get upgrade -qq
rm -rf dist build/cython
make deb
"""
BUILD_WITNESS = """
make pure-wheel
.venv/bin/python debian/witness_image.py dist/*-any.whl amd64 arm64
"""
BUILD_SDIST = """
import os, sys
from setuptools.build_meta import build_sdist
os.chdir(sys.argv[1])
build_sdist(sys.argv[2])
"""


def main() -> None:
    """Build or sign the release, and replace dist/release only when the new one is complete."""
    parser = argparse.ArgumentParser(description="Build the files of a release.")
    parser.add_argument("--sign", metavar="KEY", help="sign the built release with this GnuPG key")
    key = parser.parse_args().sign
    target = ROOT / "dist/release"
    if key == "":
        sys.exit("name a key of `gpg --list-secret-keys`: make sign-release KEY=FINGERPRINT")
    if key and not target.exists():
        sys.exit(f"there is no {target}: run `make release` first")
    os.umask(0o022)
    target.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent) as temporary:
        stage = Path(temporary, "release")
        try:
            if key:
                sign_release(shutil.copytree(target, stage), key)
            else:
                build_release(stage, Path(temporary, "source"))
        except subprocess.CalledProcessError as error:
            sys.exit(f"{error.output}a step failed, so {target} is unchanged")
        shutil.rmtree(target, ignore_errors=True)
        stage.rename(target)
    sys.stderr.write(f"the release is in {target}\n")


def build_release(stage: Path, source: Path) -> None:
    """Build all files of the release in `stage`, from an sdist that is unpacked into `source`."""
    sys.stderr.write("building the sdist\n")
    run(sys.executable, "-c", BUILD_SDIST, ROOT, stage, HAFW_SKIP_NATIVE="1")
    (sdist,) = stage.glob("*.tar.gz")
    source.mkdir()
    run("tar", "-xf", sdist, "--strip-components=1", "-C", source)

    for suite in SUITES:
        sys.stderr.write(f"building for Debian {suite}, which takes a few minutes\n")
        script = BUILD_PACKAGE + (BUILD_WITNESS if suite == SUITES[0] else "")
        inside = [HERE / "inside", "--source", source, f"{suite}-builder"]
        run(*inside, "sh", "-ec", script, SOURCE_DATE_EPOCH=str(source_date()))
        tree = ROOT / f"build/debian/{suite}-builder/hafw"
        for file in (*tree.glob("dist/*"), *tree.glob("build/deb/*.whl")):
            if file.suffix == ".deb":
                add_suite(stage / "apt", suite, file)
            else:
                shutil.copy(file, stage)

    units = (*source.glob("debian/*.service"), *source.glob("debian/*.target"))
    for file in (source / "CHANGELOG.md", *units):
        shutil.copy(file, stage)
    (stage / "requirements").mkdir()
    for name in ("run.txt", "classifier.txt", "aws.txt"):
        shutil.copy(source / "requirements" / name, stage / "requirements")
    write_checksums(stage)


def add_suite(repository: Path, suite: str, package: Path) -> None:
    """Add a suite with one package to an apt repository (see sources.list(5))."""
    architecture = run("dpkg-deb", "--field", package, "Architecture")
    (repository / "pool").mkdir(parents=True, exist_ok=True)
    shutil.copy(package, repository / "pool")
    directory = repository / "dists" / suite
    index = directory / f"main/binary-{architecture}/Packages"
    index.parent.mkdir(parents=True)
    index.write_text(
        f"{run('dpkg-deb', '--field', package)}\n"
        f"Filename: pool/{package.name}\n"
        f"Size: {package.stat().st_size}\n"
        f"SHA256: {sha256(package)}\n"
    )
    (directory / "Release").write_text(
        "Origin: hafw\n"
        f"Codename: {suite}\n"
        f"Architectures: {architecture}\n"
        "Components: main\n"
        f"Date: {formatdate(usegmt=True)}\n"
        f"SHA256:\n {sha256(index)} {index.stat().st_size} {index.relative_to(directory)}\n"
    )


def sign_release(directory: Path, key: str) -> None:
    """Sign the repository and the checksums with a GnuPG key, and add the public key."""
    run("env", "--chdir", directory, "sha256sum", "--check", "--quiet", "SHA256SUMS")
    gpg = ["gpg", "--yes", "--armor", "--digest-algo", "SHA512", "--local-user", key]
    for index in directory.glob("apt/dists/*/Release"):
        run(*gpg, "--output", index.with_name("InRelease"), "--clearsign", index)
    run(*gpg, "--output", directory / "apt/hafw.asc", "--export", key)
    for outdated in directory.glob("SHA256SUMS*"):
        outdated.unlink()
    write_checksums(directory)
    run(*gpg, "--detach-sign", directory / "SHA256SUMS")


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
