"""Compile the BPF programs in this directory with clang.

setup.py calls `build` for a wheel. ``python3 bpf/build.py`` builds the objects of a checkout in
place. The environment variable CLANG names another compiler.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

SOURCES = Path(__file__).resolve().parent
OBJECTS = "hafw/kernel/bpf_objects"
"""The directory in which `hafw.kernel.bpf_loader` looks for the objects."""
FLAGS = [
    *("-target", "bpf", "-mcpu=v3", "-O2", "-std=gnu11", "-ffreestanding", "-fno-strict-aliasing"),
    *("-Wall", "-Wextra", "-Wno-unused-parameter"),
    # libbpf needs the BTF that -g adds. The objects must not name the directory of the build.
    *("-g", "-fdebug-compilation-dir=."),
    # With the target bpf, clang does not look for asm/types.h where Debian keeps it.
    *("-idirafter", f"/usr/include/{sysconfig.get_config_var('MULTIARCH')}"),
]
REMEDY = "On Debian, run: apt-get install clang libbpf-dev linux-libc-dev"


def build(root: Path, *, force: bool = False) -> None:
    """Compile each program whose object under `root` is missing or older than its sources."""
    shared = [Path(__file__), *SOURCES.glob("*.h")]
    for source in sorted(SOURCES.glob("*.bpf.c")):
        target = root.resolve() / OBJECTS / source.with_suffix(".o").name
        changed = max(file.stat().st_mtime_ns for file in (source, *shared))
        if force or not target.exists() or target.stat().st_mtime_ns < changed:
            compile_program(source, target)


def compile_program(source: Path, target: Path) -> None:
    """Compile one source file, or exit with a message that says what to install."""
    clang = os.environ.get("CLANG", "clang")
    if shutil.which(clang) is None:
        sys.exit(f"cannot compile hafw's BPF programs: {clang} is not installed. {REMEDY}")
    target.parent.mkdir(parents=True, exist_ok=True)
    # clang writes a temporary file and renames it, so a running daemon never reads half an object.
    command = [clang, *FLAGS, "-c", source.name, "-o", str(target)]
    if subprocess.run(command, cwd=SOURCES, check=False).returncode:
        sys.exit(f"cannot compile bpf/{source.name}. Is a header missing? {REMEDY}")


if __name__ == "__main__":
    build(SOURCES.parent)
