"""The worker process that delivers one message. Shell."""

from __future__ import annotations

import asyncio
import encodings.idna  # noqa: F401  # Sockets load it late, when the files may be unreadable.
import os
import signal
import ssl
import sys
import time
from contextlib import closing
from urllib.parse import urlsplit

import msgspec

from hafw.base.errors import HafwError
from hafw.base.process.privileges import drop_privileges, user_of
from hafw.config.health_checks import CommandCheck
from hafw.features.checks.command import CommandProber
from hafw.features.notifications.delivery import DELIVERY_S, DeliveryTask
from hafw.features.notifications.outbox import DeliveryOutcome
from hafw.features.notifications.webhook import outcome_of, request_for
from hafw.policy.fetch.download import authorization, connection_to, explained_errors, target_of

ANSWER_S = 10
NICENESS = 5


def _post(task: DeliveryTask) -> DeliveryOutcome:
    """Give up root, and post the message without following redirects. Raises HafwError."""
    tls = ssl.create_default_context()
    drop_privileges(user_of("lists"))
    url = urlsplit(task.webhook)
    headers, body = request_for(task.format, task.message)
    headers |= {"User-Agent": "hafw", **authorization(url)}
    with explained_errors(), closing(connection_to(url, tls)) as connection:
        connection.timeout = ANSWER_S
        connection.request("POST", target_of(url), body, headers)
        response = connection.getresponse()
    return outcome_of(response.status, response.getheader("Retry-After", ""), now_s=time.time())


def _run_command(task: DeliveryTask) -> DeliveryOutcome:
    """Run the command as its user, with the message in its environment."""
    environment = {
        "HAFW_SUBJECT": task.message.subject,
        "HAFW_TEXT": task.message.text,
        "HAFW_JSON": task.message.json,
    }
    command = CommandCheck(run=task.command, user=task.user)
    error = asyncio.run(CommandProber(command, ANSWER_S * 1000, environment).attempt())
    return DeliveryOutcome(error, is_refused=bool(error))


def main() -> None:
    """Carry out the task on standard input, and print its outcome. A failure exits with 1."""
    signal.alarm(DELIVERY_S + 1)  # The process ends even if hafwd is gone.
    os.nice(NICENESS)
    task = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=DeliveryTask)
    try:
        outcome = _post(task) if task.webhook else _run_command(task)
    except HafwError as error:
        outcome = DeliveryOutcome(str(error))
    sys.stdout.buffer.write(msgspec.json.encode(outcome))
    if outcome.error:
        sys.exit(f"hafw-notify: error: {outcome.error}")


if __name__ == "__main__":
    main()
