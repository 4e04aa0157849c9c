"""A separate wall clock for each lab node, which drills can step.

`make_clocks` compiles ``clock_step.c`` into a preload library and creates a shared memory page per
node. labd starts hafwd, and thus all daemons, with that library. Without a C compiler the lab is
still built, but drills that step a clock are refused.
"""

from __future__ import annotations

import mmap
import os
import shutil
import struct
from pathlib import Path

from hafw.base.errors import StateError
from hafw.lab.files import lab_directory
from hafw.lab.timeouts import run_with_idle_timeout

_PAGE = struct.Struct("=qQ")
_NS_PER_S = 1_000_000_000
COMPILE_WAIT_S = 30.0


def _library() -> Path:
    """Return the path of the compiled preload library that offsets the wall clock."""
    return lab_directory() / "clock_step.so"


def _page_of(node: str) -> Path:
    """Return the path of the file that holds a node's clock offset and read counter."""
    return lab_directory() / f"{node}.clock"


def make_clocks(nodes: list[str]) -> None:
    """Compile the clock library and create each node's clock file; do nothing without gcc.

    Raises StateError if compilation fails.
    """
    if shutil.which("gcc") is None:
        return
    source = Path(__file__).with_name("clock_step.c")
    fresh = _library().with_suffix(".new")
    compiler = ["gcc", "-O2", "-Wall", "-shared", "-fPIC", "-o", str(fresh), str(source)]
    done = run_with_idle_timeout(compiler, COMPILE_WAIT_S)
    if done.returncode:
        raise StateError(f"cannot compile {source.name}: {done.stderr.strip()[-300:]}")
    for node in nodes:
        _page_of(node).write_bytes(_PAGE.pack(0, 0))
    os.replace(fresh, _library())


def clock_environment(node: str) -> dict[str, str]:
    """Return the environment variables that give a process the node's clock, if it has one."""
    if not _library().exists() or not _page_of(node).exists():
        return {}
    return {"LD_PRELOAD": str(_library()), "HAFW_LAB_CLOCK": str(_page_of(node))}


def step_clock(node: str, step_s: int) -> None:
    """Set the node's wall clock to `step_s` seconds ahead of the machine's clock."""
    _edit(node, step_s * _NS_PER_S)


def clock_reads(node: str) -> int:
    """Return how often the node's processes have read the wall clock."""
    return _edit(node, None)[1]


def clock_off_s(node: str) -> int:
    """Return the offset of the node's wall clock from the machine's clock, in seconds."""
    return _edit(node, None)[0] // _NS_PER_S


def _edit(node: str, offset_ns: int | None) -> tuple[int, int]:
    """Set the node's clock offset unless it is None, and return the offset and the read count.

    Raises StateError if the lab has no clocks.
    """
    if not clock_environment(node):
        raise StateError(
            "this lab's nodes have no wall clock of their own: it was built without a C compiler "
            "(apt install gcc libc6-dev, then rebuild the lab)"
        )
    with _page_of(node).open("r+b") as file, mmap.mmap(file.fileno(), _PAGE.size) as page:
        if offset_ns is not None:
            page[:8] = struct.pack("=q", offset_ns)
        off_ns, reads = _PAGE.unpack_from(page)
    return off_ns, reads
