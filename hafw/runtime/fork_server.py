"""The warm worker: a process that imports modules once, and forks for each job (ADR 0006). Shell.

``python -m hafw.runtime.fork_server`` has a datagram socket on stdin. Each message is the JSON
list ``[[IMPORT...], [MODULE, ARGUMENT...]]``, with four descriptors: the job's stdin, stdout and
stderr, and a socket for its exit code. The job runs as ``python -m`` would run it, and leaves only
the imports behind in this process. It is killed if the other end of that socket closes.
`hafw.runtime.warm_worker` is the client.
"""

from __future__ import annotations

from hafw.base.process.quick_start import spare_collections

if __name__ == "__main__":
    spare_collections()  # The imports are all of this process's work.

import gc
import json
import os
import runpy
import select
import socket
import sys
import time
import traceback
from contextlib import suppress
from importlib import import_module
from typing import NamedTuple, NoReturn

from hafw.base.process.descendants import kill_tree

REQUEST_BYTES_MAX = 1 << 16
DESCRIPTORS = 4


class _Job(NamedTuple):
    """A running fork. `pidfd` is readable once it has ended."""

    pid: int
    pidfd: int
    client: socket.socket


def serve(requests: socket.socket) -> None:
    """Start jobs and report their ends, until the client has gone."""
    jobs: list[_Job] = []
    while True:
        ready, _, _ = select.select([requests.fileno(), *_descriptors_of(jobs)], [], [])
        for job in [job for job in jobs if job.pidfd in ready or job.client.fileno() in ready]:
            jobs.remove(job)
            _finish(job, kill=job.pidfd not in ready)
        if requests.fileno() not in ready:
            continue
        message, descriptors, _, _ = socket.recv_fds(requests, REQUEST_BYTES_MAX, DESCRIPTORS)
        if not message:
            break
        imports, argv = json.loads(message)
        _import_all(imports)
        jobs.append(_start(argv, descriptors, inherited=_descriptors_of(jobs)))
    for job in jobs:
        _finish(job, kill=True)


def _descriptors_of(jobs: list[_Job]) -> list[int]:
    """Return the descriptors that this process has open for its running jobs."""
    return [descriptor for job in jobs for descriptor in (job.pidfd, job.client.fileno())]


def _import_all(modules: list[str]) -> None:
    """Import what a job needs, for it and all later ones. The job itself reports a failure."""
    for module in modules:
        with suppress(ImportError):
            import_module(module)
    gc.freeze()  # A collection in a fork would copy every page.


def _start(argv: list[str], descriptors: list[int], *, inherited: list[int]) -> _Job:
    """Fork a job. The fork closes the `inherited` descriptors, which belong to other jobs."""
    *streams, client = descriptors
    if (pid := os.fork()) == 0:
        for number, stream in enumerate(streams):
            os.dup2(stream, number)
        for descriptor in (*descriptors, *inherited):
            os.close(descriptor)
        _run(argv)
    for stream in streams:
        os.close(stream)
    return _Job(pid, os.pidfd_open(pid), socket.socket(fileno=client))


def _run(argv: list[str]) -> NoReturn:
    """Run a module as the main program, and end this fork with its exit code."""
    code = 1
    try:
        time.tzset()  # The machine's zone may have changed since the imports.
        sys.argv = argv
        sys.modules.pop(argv[0], None)
        runpy.run_module(argv[0], run_name="__main__", alter_sys=True)
        code = 0
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else int(end.code is not None)
    except BaseException:  # noqa: BLE001 - as the interpreter would
        traceback.print_exc()
    finally:
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError):
                stream.flush()
        os._exit(code)


def _finish(job: _Job, *, kill: bool) -> None:
    """Wait for a job's end, and send its exit code or negated signal to the client."""
    if kill:
        kill_tree(job.pid)
    code = os.waitstatus_to_exitcode(os.waitpid(job.pid, 0)[1])
    os.close(job.pidfd)
    with job.client, suppress(OSError):
        job.client.send(b"%d" % code)


if __name__ == "__main__":
    serve(socket.socket(fileno=0))
