"""Install the stand-in for pppd on a machine that has just booted. Run this in its namespaces.

The argument is the file that collects the messages of all dials.

hafwd reads the number of the session from /proc/thread-self/net/pppoe, which only the kernel's
PPPoE has. So /proc/thread-self is replaced with a directory that has the stand-in's file, and
links to all the real ones.
"""

import ctypes
import os
import subprocess
import sys
from pathlib import Path

from tests.site.pppoe.stand_in_pppd import SESSIONS, SESSIONS_HEADER
from tests.support.paths import ROOT

_PROGRAMS = Path("/usr/local/sbin")
"""The first directory in which hafwd looks, so that a real pppd is not found instead."""
_LAUNCHER = """#!/bin/sh
PYTHONPATH='{root}' exec '{python}' -S -m tests.site.pppoe.stand_in_pppd "$@" 2>>'{log}'
"""
_OPEN_TREE, _MOVE_MOUNT = 428, 429
_AT_FDCWD = -100
_CLONE_THE_LINK = 0x1 | 0x100
_FROM_THE_DESCRIPTOR = 0x4


def _mount_link(link, target):
    """Mount a symbolic link on another one, which mount(8) would follow."""
    syscall = ctypes.CDLL(None, use_errno=True).syscall
    tree = syscall(_OPEN_TREE, _AT_FDCWD, bytes(link), _CLONE_THE_LINK)
    if tree < 0 or syscall(_MOVE_MOUNT, tree, b"", _AT_FDCWD, bytes(target), _FROM_THE_DESCRIPTOR):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), target)


def _add_sessions_file():
    sessions = Path(SESSIONS)
    sessions.parent.mkdir(parents=True)
    sessions.write_text(SESSIONS_HEADER)
    copy = sessions.parents[1]
    subprocess.run(["mount", "--mkdir", "-t", "proc", "proc", "/run/proc"], check=True)
    real = Path("/run/proc/thread-self")
    for entry in (*real.iterdir(), *(real / "net").iterdir()):
        link = copy / entry.relative_to(real)
        if not link.exists():
            link.symlink_to(entry)
    link = copy.with_suffix(".link")
    link.symlink_to(copy)
    _mount_link(link, Path("/proc/thread-self"))


def _add_program(log):
    pppd = Path("/run/stand-ins/pppd")
    pppd.parent.mkdir()
    pppd.write_text(_LAUNCHER.format(root=ROOT, python=sys.executable, log=log))
    pppd.chmod(0o755)
    layers = f"lowerdir={pppd.parent}:{_PROGRAMS}"
    subprocess.run(["mount", "-t", "overlay", "-o", layers, "stand-ins", _PROGRAMS], check=True)


if __name__ == "__main__":
    _add_sessions_file()
    _add_program(sys.argv[1])
