"""The process that fetches one list: ``python -m hafw.policy.fetch.worker``. Shell.

It reads a `FetchTask` from standard input, so that no URL appears in the process list, and writes
a `FetchResult` to standard output. It gives up root before it sends a packet or parses a list.
"""

from __future__ import annotations

import encodings.idna  # noqa: F401  # Sockets load it late, when the files may be unreadable.
import os
import resource
import signal
import sys
from typing import NoReturn

import msgspec

from hafw.base.errors import HafwError
from hafw.base.ipc.untrusted import one_line
from hafw.base.process.privileges import drop_privileges, user_of
from hafw.lists.refreshes import FETCH_S_MAX, FetchResult, FetchTask
from hafw.policy.fetch.resolve import resolve, system_lookup

MEMORY_BYTES_MAX = 1 << 30
NICENESS = 10


def _fetch(task: FetchTask) -> FetchResult:
    """Give up root, and carry out the task. Raises HafwError."""
    if task.source.hosts:
        os.environ["LOCALDOMAIN"] = "."  # No search domain is appended (resolv.conf(5)).
        drop_privileges(user_of("lists"))
        return FetchResult(hosts=resolve(task.source.hosts, system_lookup))
    from hafw.policy.fetch.feed import Feed  # Slow to import, and names are resolved often.

    feed = Feed(task)
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    drop_privileges(user_of("lists"))
    return feed.read()


def main() -> NoReturn:
    """Carry out the task on standard input, and exit without waiting for lookups that hang."""
    signal.alarm(int(FETCH_S_MAX) + 1)  # The process ends even if hafwd is gone.
    os.nice(NICENESS)
    try:
        result = _fetch(msgspec.msgpack.decode(sys.stdin.buffer.read(), type=FetchTask))
    except HafwError as error:
        result = FetchResult(one_line(str(error), 300).encode("ascii", "replace").decode())
    except Exception as error:  # noqa: BLE001  # Its text or traceback could have the URL.
        result = FetchResult(f"the worker has failed with {type(error).__name__}")
    sys.stdout.buffer.write(msgspec.msgpack.encode(result))
    sys.stdout.buffer.flush()
    os._exit(0)


if __name__ == "__main__":
    main()
