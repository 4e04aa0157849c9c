"""The users and capabilities of hafw's daemons, and how they give up root. Shell.

A daemon starts as root, opens what it needs, and calls `drop_privileges` before it starts a
thread or reads from the network. What needs root after that is in `hafw.base.process.root_helper`.
The daemon may be unable to read its own source files afterwards, so it must have imported
everything.
"""

from __future__ import annotations

import ctypes
import grp
import os
import pwd
import struct
from collections.abc import Collection
from contextlib import suppress
from enum import IntEnum
from typing import NamedTuple

from hafw.base.errors import StateError

ACCOUNTS = {
    "raftd": ("hafw", 65520),
    "leased": ("hafw-leased", 65521),
    "syncd": ("hafw-syncd", 65522),
    "acctd": ("hafw-acctd", 65523),
    "probed": ("hafw-probed", 65524),
    "checks": ("hafw-checks", 65525),
    "webd": ("hafw-webd", 65526),
    "lists": ("hafw-lists", 65527),
    "awsd": ("hafw-awsd", 65528),
    "healthd": ("hafw-healthd", 65529),
}
"""Each daemon's user, and the id that it takes if that user does not exist. Debian reserves the
ids 65000 to 65533, and systemd leaves 65520 to 65533 unused."""
_SPARE_IDS_TRIED = 64
NOBODY_ID = 65534
_PORT_UNPRIVILEGED_MIN = 1024
_PR_SET_KEEPCAPS = 8
_PR_CAPBSET_READ = 23
_PR_CAPBSET_DROP = 24
_PR_SET_NO_NEW_PRIVS = 38
_CAPABILITY_VERSION_3 = 0x20080522
_libc = ctypes.CDLL(None, use_errno=True)


class Capability(IntEnum):
    """The capabilities that some process of hafw keeps, numbered as in linux/capability.h."""

    CHOWN = 0
    DAC_OVERRIDE = 1
    DAC_READ_SEARCH = 2
    FOWNER = 3
    KILL = 5
    SETGID = 6
    SETUID = 7
    SETPCAP = 8
    NET_BIND_SERVICE = 10
    NET_ADMIN = 12
    NET_RAW = 13
    IPC_LOCK = 14
    SYS_ADMIN = 21
    PERFMON = 38
    BPF = 39


class User(NamedTuple):
    """The identity of an unprivileged process."""

    name: str
    uid: int
    gid: int


def user_of(daemon: str) -> User:
    """Return the user of a daemon in `ACCOUNTS`, whose id no other part of hafw has.

    An account that shares its id with root, nobody or another daemon is not used. Raises
    StateError if no id is free."""
    name, spare_id = ACCOUNTS[daemon]
    others = [_account(other) for other, _ in ACCOUNTS.values() if other != name]
    taken = {0, NOBODY_ID, *(other.uid for other in others if other is not None)}
    if (own := _account(name)) is not None and own.uid not in taken and own.gid != 0:
        return own
    # The step keeps the daemons' candidates apart from each other.
    for step in range(_SPARE_IDS_TRIED):
        if _is_unassigned(candidate := spare_id - step * len(ACCOUNTS)):
            return User(name, candidate, candidate)
    raise StateError(f"no user id is free for hafw-{daemon}: adduser --system --group {name}")


def _account(name: str) -> User | None:
    """Look up a system account by name. Return None if there is none."""
    with suppress(KeyError):
        found = pwd.getpwnam(name)
        return User(name, found.pw_uid, found.pw_gid)
    return None


def _is_unassigned(number: int) -> bool:
    """Return True if no user and no group has this numeric id."""
    for look_up in (pwd.getpwuid, grp.getgrgid):
        with suppress(KeyError):
            look_up(number)
            return False
    return True


def needed_to_bind(*ports: int) -> list[Capability]:
    """Return what a daemon must keep to bind these ports again when an interface is recreated."""
    return [Capability.NET_BIND_SERVICE] if min(ports) < _PORT_UNPRIVILEGED_MIN else []


def drop_privileges(user: User | None, keep: Collection[Capability] = ()) -> None:
    """Become `user` permanently, with no supplementary groups and only the capabilities `keep`.

    With None the user stays as it is. A capability that the process lacks is not an error here.
    The bounding set shrinks likewise, and no_new_privs is set. Raises StateError: a daemon must
    not run with more than it asked for.
    """
    # Capabilities belong to a thread, and only new threads inherit them (capabilities(7)).
    assert len(os.listdir("/proc/self/task")) == 1, "a thread would keep root's capabilities"
    held = _permitted()
    kept = held & sum(1 << capability for capability in set(keep))
    try:
        if held >> Capability.SETPCAP & 1:
            _shrink_bounding_set(kept)
        if user is not None and os.geteuid() == 0:
            _prctl(_PR_SET_KEEPCAPS, 1)
            os.setgroups([])
            os.setresgid(user.gid, user.gid, user.gid)
            os.setresuid(user.uid, user.uid, user.uid)
            _prctl(_PR_SET_KEEPCAPS, 0)
        low = kept & 0xFFFFFFFF
        high = kept >> 32
        # Effective, permitted and inheritable, in two halves. This empties the ambient set too.
        _check(_libc.capset(_header(), (ctypes.c_uint32 * 6)(low, low, 0, high, high, 0)))
        _prctl(_PR_SET_NO_NEW_PRIVS, 1)
    except OSError as error:
        goal = "give up capabilities" if user is None else f"become {user.name} (id {user.uid})"
        raise StateError(
            f"cannot {goal}: {error.strerror}; it needs CAP_SETUID, CAP_SETGID and CAP_SETPCAP"
        ) from None


def _shrink_bounding_set(kept: int) -> None:
    """Drop from the bounding set every capability that is not in the bit mask `kept`."""
    capability = 0
    while _libc.prctl(_PR_CAPBSET_READ, capability, 0, 0, 0) >= 0:  # EINVAL after the last one.
        if not kept >> capability & 1:
            _prctl(_PR_CAPBSET_DROP, capability)
        capability += 1


def _permitted() -> int:
    """Return this thread's permitted capabilities as a bit mask."""
    sets = (ctypes.c_uint32 * 6)()
    _check(_libc.capget(_header(), sets))
    return int(sets[1] | sets[4] << 32)


def _header() -> ctypes.Array[ctypes.c_char]:
    """Return the header struct for capget(2) and capset(2), for this thread."""
    return ctypes.create_string_buffer(struct.pack("=Ii", _CAPABILITY_VERSION_3, 0))


def _prctl(option: int, value: int) -> None:
    """Call prctl(2). Raises OSError."""
    _check(_libc.prctl(option, value, 0, 0, 0))


def _check(result: int) -> None:
    """Raise OSError from errno if a libc call returned a non-zero result."""
    if result:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
