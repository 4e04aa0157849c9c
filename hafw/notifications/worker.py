"""The process that delivers one message: ``python -m hafw.notifications.worker``. Shell."""

from __future__ import annotations

import asyncio
import encodings.idna  # noqa: F401  # Sockets load it late, when the files may be unreadable.
import os
import signal
import ssl
import sys
from contextlib import closing
from urllib.parse import urlsplit

import msgspec

from hafw.checks.command import CommandProber
from hafw.config.health_checks import CommandCheck
from hafw.errors import HafwError, RefusedError
from hafw.notifications.delivery import DELIVERY_S, DeliveryTask
from hafw.policy.fetch.download import authorization, connection_to, explained_errors, target_of
from hafw.process.privileges import drop_privileges, user_of

ANSWER_S = 10
NICENESS = 5


def _post(task: DeliveryTask) -> None:
    """Give up root, and post the message without following redirects. Raises HafwError."""
    tls = ssl.create_default_context()
    drop_privileges(user_of("lists"))
    url = urlsplit(task.webhook)
    headers = {"User-Agent": "hafw", "Content-Type": "application/json", **authorization(url)}
    with explained_errors(), closing(connection_to(url, tls)) as connection:
        connection.timeout = ANSWER_S
        connection.request("POST", target_of(url), task.message.json.encode(), headers)
        status = connection.getresponse().status
    if not 200 <= status < 300:
        raise RefusedError(f"HTTP status {status}")


def _run_command(task: DeliveryTask) -> None:
    """Run the command as its user, with the message in its environment. Raises RefusedError."""
    environment = {
        "HAFW_SUBJECT": task.message.subject,
        "HAFW_TEXT": task.message.text,
        "HAFW_JSON": task.message.json,
    }
    command = CommandCheck(run=task.command, user=task.user)
    if error := asyncio.run(CommandProber(command, ANSWER_S * 1000, environment).attempt()):
        raise RefusedError(error)


def main() -> None:
    """Carry out the task on standard input. Print a failure, and exit with status 1."""
    signal.alarm(DELIVERY_S + 1)  # The process ends even if hafwd is gone.
    os.nice(NICENESS)
    task = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=DeliveryTask)
    try:
        if task.webhook:
            _post(task)
        else:
            _run_command(task)
    except HafwError as error:
        sys.exit(f"hafw-notify: error: {error}")


if __name__ == "__main__":
    main()
