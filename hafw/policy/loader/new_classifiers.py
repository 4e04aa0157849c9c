"""Have the classifiers that a policy adds running before its rules take effect. Shell.

Only the policy worker knows a policy's classifiers before the load, and only hafwd starts
hafw-classd. So the worker lists them in a file, and waits until hafw-classd reports their start.
hafwd reads the file on each tick of a load, and deletes it when the load ends in any way.
"""

from __future__ import annotations

import time  # noqa: TID251 - a shell, which waits
from collections.abc import Callable, Sequence
from contextlib import suppress

import msgspec

from hafw.base.durable import write_atomically
from hafw.base.errors import KernelError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.descendants import ancestors
from hafw.base.process.instance import running_pid
from hafw.classifier.protocol import ClassdReport, ClassifierSpec
from hafw.policy.loader.client import read_policy_record
from hafw.policy.loader.kernel_state import loaded_marker

REQUEST_FILE = "classd.requested"
READY_S_MAX = 5.0
"""The longest wait. After it the policy is loaded anyway, because it may be a rollback."""
POLL_S = 0.02


def start_new_classifiers(
    paths: NodePaths, classifiers: Sequence[ClassifierSpec], is_awaited: Callable[[], bool]
) -> None:
    """Ask hafwd to start those classifiers that the policy in force lacks, and wait for them.

    A kernel without a policy, as after a boot or a flush, never waits for its rules.
    """
    if not classifiers or (record := read_policy_record(paths)) is None:
        return
    # A queue that is in use keeps its code and settings, because the load may still fail.
    in_use = {spec.queue for spec in record.classifiers or ()}
    new = [spec for spec in classifiers if spec.queue not in in_use]
    if not new or running_pid(paths, "hafwd") not in set(ancestors()):
        return
    with suppress(StateError, KernelError):  # A full /run must not prevent the load.
        write_atomically(paths.run / REQUEST_FILE, msgspec.json.encode(new), mode=0o600)
        requested_at = time.monotonic()
        while time.monotonic() - requested_at < READY_S_MAX and is_awaited() and loaded_marker():
            report = ClassdReport.read(paths)
            starts = [report.counters.get(f"classifier_{spec.name}_starts") for spec in new]
            if report.at >= requested_at and all(starts):
                return
            time.sleep(POLL_S)


def requested_classifiers(paths: NodePaths) -> tuple[ClassifierSpec, ...]:
    """Return the classifiers that the policy worker has asked for."""
    with suppress(OSError, msgspec.MsgspecError):
        content = (paths.run / REQUEST_FILE).read_bytes()
        return msgspec.json.decode(content, type=tuple[ClassifierSpec, ...])
    return ()


def forget_requested_classifiers(paths: NodePaths) -> None:
    """Delete the policy worker's request, if there is one."""
    with suppress(OSError):
        (paths.run / REQUEST_FILE).unlink()
