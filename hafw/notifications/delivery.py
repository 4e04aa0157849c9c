"""Hand a message to a worker process, so that no receiver can delay hafwd. Shell."""

from __future__ import annotations

import re
import sys

import msgspec

from hafw.config.notifications import ReceiverConfig
from hafw.ipc.untrusted import one_line
from hafw.notifications.message import Notification
from hafw.process.runner import ProcessSpec, run_process_async

DELIVERY_S = 15
"""The longest time for one attempt, including the worker's start."""


class DeliveryTask(msgspec.Struct, frozen=True):
    """The worker's standard input. Arguments would show a secret in the process list."""

    message: Notification
    webhook: str
    command: str
    user: str


async def deliver(receiver: ReceiverConfig, message: Notification, cpus: frozenset[int]) -> str:
    """Make one attempt, and return why it has failed or an empty string."""
    task = DeliveryTask(message, receiver.webhook or "", receiver.command or "", receiver.user)
    command = [sys.executable, "-m", "hafw.notifications.worker"]
    spec = ProcessSpec(command, DELIVERY_S, msgspec.msgpack.encode(task), directory="/", cpus=cpus)
    result = await run_process_async(spec)
    # A command such as curl may quote its URL.
    return one_line(re.sub(r"\w+://\S+", "(URL)", result.error), 200)
