"""Build dist/hafw-witness-VERSION-ARCHITECTURE.tar.gz, a container image for ``docker load``.

The image consists of unpacked Debian packages and wheels. Nothing in it runs during the build, so
the build needs no container engine, registry or emulator. ``make release`` runs this script in
the Debian release that the image is based on.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import shutil
import sys
import tempfile
from datetime import UTC, datetime
from pathlib import Path

from build import HERE, PROJECT, ROOT, SCRIPT, run, source_date, write_text
from release import sha256

MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}
PYTHON = f"python3.{sys.version_info.minor}"
PACKAGES = ("base-files", "busybox", "libstdc++6", "netbase", "tini", PYTHON)
TOOLS = ("cat", "id", "ip", "ls", "mkdir", "ps", "sh", "vi")
"""The commands of BusyBox that can be called by their names."""
LINKS = {"etc/hafw": "/data/etc", "var/lib/hafw": "/data/lib"}
UNUSED = ("usr/share/man", "usr/share/locale", "usr/share/doc/*/*.gz", "usr/lib/*/gconv")
USER_ID = 65520


def main() -> None:
    """Build an image for each architecture that the command line names."""
    parser = argparse.ArgumentParser(description="Build the witness's container image.")
    parser.add_argument("wheel", type=Path, help="hafw's pure-Python wheel")
    parser.add_argument("architectures", nargs="+", choices=MACHINES)
    options = parser.parse_args()
    version = options.wheel.name.split("-")[1]
    os.umask(0o022)
    for architecture in options.architectures:
        with tempfile.TemporaryDirectory(prefix="hafw-witness-") as temporary:
            root = Path(temporary, "root")
            add_debian(root, architecture, Path(temporary, "apt"))
            add_hafw(root, architecture, options.wheel)
            write_image(root, architecture, version)


def add_debian(root: Path, architecture: str, state: Path) -> None:
    """Unpack `PACKAGES` with their dependencies and security updates. apt works in `state`."""
    suite = platform.freedesktop_os_release()["VERSION_CODENAME"]
    security = f"deb http://deb.debian.org/debian-security {suite}-security main\n"
    write_text(state / "sources/security.list", security)
    write_text(state / "status", "")
    settings = {
        "APT::Architecture": architecture,
        "APT::Architectures": architecture,
        "APT::Sandbox::User": "root",
        "Dir::Cache": state,
        "Dir::Etc::sourceparts": state / "sources",
        "Dir::State": state,
        "Dir::State::status": state / "status",
    }
    apt = ["apt-get", "-qq", *(f"--option={key}={value}" for key, value in settings.items())]
    run(*apt, "update", "--error-on=any")
    run(*apt, "install", "--download-only", "--no-install-recommends", *PACKAGES)
    for package in sorted(state.glob("archives/*.deb")):
        run("dpkg-deb", "--extract", package, root)
        # Vulnerability scanners read this directory in images without dpkg.
        record = root / "var/lib/dpkg/status.d" / package.name.partition("_")[0]
        write_text(record, run("dpkg-deb", "--field", package) + "\n")
    run("rm", "-rf", *(path for pattern in UNUSED for path in root.glob(pattern)))
    (root / "usr/bin/python3").symlink_to(PYTHON)
    for tool in TOOLS:
        (root / "usr/bin" / tool).symlink_to("busybox")


def add_hafw(root: Path, architecture: str, wheel: Path) -> None:
    """Add hafw with its pinned requirements, its user and its directories."""
    packages = root / f"usr/local/lib/{PYTHON}/dist-packages"
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    pip += ["--no-compile", "--no-deps", "--only-binary=:all:", "--target", packages]
    pip += ["--no-binary=pysyncobj", "--no-build-isolation"]  # It is pure Python, without a wheel.
    # pip does not derive the older versions of glibc from a newer one.
    glibc_minor = int(platform.libc_ver()[1].split(".")[1])
    tags = ["manylinux2014", *(f"manylinux_2_{minor}" for minor in range(17, glibc_minor + 1))]
    pip += [f"--platform={tag}_{MACHINES[architecture]}" for tag in tags]
    for wanted in (["--require-hashes", "-r", ROOT / "requirements/run.txt"], [wheel]):
        run(*pip, *wanted)
        shutil.rmtree(packages / "bin")  # These scripts name the Python of the build.
    shutil.rmtree(packages / "tornado/test", ignore_errors=True)  # It includes a private key.
    for script, place in PROJECT["scripts"].items():
        module, function = place.split(":")
        file = root / "usr/bin" / script
        file.write_text(SCRIPT.format(home="usr", module=module, function=function))
        file.chmod(0o755)
    shutil.copy(HERE / "witness-start", root / "usr/bin")
    # Bytecode is the same for all architectures, and the image's user could not store it.
    run(
        sys.executable, "-m", "compileall", "-q", "--invalidation-mode", "unchecked-hash",
        "-x", "/(pygments|lab)/", "-s", root, "-p", "/", packages, root / "usr/lib" / PYTHON,
    )  # fmt: skip

    accounts = f"root:*:0:0::/:/bin/sh\nhafw:*:{USER_ID}:{USER_ID}::/data:/bin/sh\n"
    write_text(root / "etc/passwd", accounts)
    write_text(root / "etc/group", f"root:*:0:\nhafw:*:{USER_ID}:\n")
    for directory in ("data", "data/etc", "data/lib"):
        (root / directory).mkdir(mode=0o700)
        os.chown(root / directory, USER_ID, USER_ID)
    for link, target in LINKS.items():
        (root / link).symlink_to(target)


def write_image(root: Path, architecture: str, version: str) -> None:
    """Pack `root` as one layer, in the format of Docker's image specification 1.2."""
    parts = root.parent
    run("tar", "--numeric-owner", "--sort=name", "-cf", parts / "layer.tar", "-C", root, ".")
    config = {
        "architecture": architecture,
        "os": "linux",
        "created": datetime.fromtimestamp(source_date(), UTC).isoformat(),
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{sha256(parts / 'layer.tar')}"]},
        "config": {
            "User": f"{USER_ID}:{USER_ID}",
            # Unlike /run and /tmp, /dev/shm is always writable, and empty at each start.
            "Env": ["PATH=/usr/bin", "HAFW_RUN_ROOT=/dev/shm/hafw", "TMPDIR=/dev/shm"],
            "Entrypoint": ["tini", "--"],
            "Cmd": ["witness-start"],
            "Volumes": {"/data": {}},
        },
    }
    tags = ["hafw-witness:latest", f"hafw-witness:{version.replace('+', '-')}"]
    manifest = [{"Config": "config.json", "RepoTags": tags, "Layers": ["layer.tar"]}]
    write_text(parts / "config.json", json.dumps(config))
    write_text(parts / "manifest.json", json.dumps(manifest))
    image = ROOT / f"dist/hafw-witness-{version}-{architecture}.tar.gz"
    run("tar", "-czf", image, "-C", parts, "manifest.json", "config.json", "layer.tar")


if __name__ == "__main__":
    main()
