"""Hand a message to a worker process, so that no receiver can delay hafwd. Shell."""

from __future__ import annotations

import re
import sys
from contextlib import suppress

import msgspec

from hafw.base.ipc.untrusted import one_line
from hafw.base.process.runner import ProcessSpec, run_process_async
from hafw.config.notifications import ChatService, ReceiverConfig
from hafw.features.notifications.message import Notification
from hafw.features.notifications.outbox import DeliveryOutcome

DELIVERY_S = 15
"""The longest time for one attempt, including the worker's start."""


class DeliveryTask(msgspec.Struct, frozen=True):
    """The worker's standard input. Arguments would show a secret in the process list."""

    message: Notification
    webhook: str
    command: str
    user: str
    format: ChatService | None = None


async def deliver(
    receiver: ReceiverConfig, message: Notification, cpus: frozenset[int]
) -> DeliveryOutcome:
    """Make one attempt, and return its outcome."""
    task = DeliveryTask(
        message, receiver.webhook or "", receiver.command or "", receiver.user, receiver.format
    )
    command = [sys.executable, "-m", "hafw.features.notifications.worker"]
    spec = ProcessSpec(command, DELIVERY_S, msgspec.msgpack.encode(task), directory="/", cpus=cpus)
    result = await run_process_async(spec)
    outcome = DeliveryOutcome()
    with suppress(msgspec.DecodeError):  # A worker that was killed has printed nothing.
        outcome = msgspec.json.decode(result.stdout, type=DeliveryOutcome)
    # A command such as curl may quote its URL.
    error = one_line(re.sub(r"\w+://\S+", "(URL)", result.error), 200)
    return msgspec.structs.replace(outcome, error=error)
