"""The schema of `notify` and `acknowledged` in cluster.yaml."""

from __future__ import annotations

import operator
import re
from contextlib import suppress
from typing import Literal, Self
from urllib.parse import urlsplit

from hafw.base.errors import Violation
from hafw.config.fields import Model, Name, raise_problems
from hafw.config.pydantic_shim import Field, model_validator

RECEIVERS_MAX = 4

ChatService = Literal["slack", "discord", "teams", "ntfy"]


class ReceiverConfig(Model):
    """A receiver of notifications: either a webhook or a command."""

    webhook: str | None = Field(
        None,
        description="The `https://` or `http://` URL to which each message is posted.",
    )
    format: ChatService | None = Field(
        None,
        description="The service whose format the webhook expects. Without this key, hafw posts "
        "its own JSON object.",
        exclude_if=operator.not_,
    )
    command: str | None = Field(
        None,
        max_length=4096,
        description="The command, run by `sh -c` with `$HAFW_SUBJECT`, `$HAFW_TEXT` and "
        "`$HAFW_JSON`.",
    )
    user: str = Field(
        "nobody", min_length=1, max_length=32, description="The user that runs the command."
    )

    @model_validator(mode="after")
    def _check_constraints(self) -> Self:
        """Check that there is exactly one way to deliver, and that a URL can be used."""
        if bool(self.webhook) == bool(self.command):
            raise_problems([Violation("", "needs exactly one of webhook and command")])
        if self.format and not self.webhook:
            raise_problems([Violation("format", "applies only to a webhook")])
        if self.webhook and not _is_http_url(self.webhook):
            message = (
                "must look like https://HOST/PATH; write spaces and special characters as %XX"
            )
            raise_problems([Violation("webhook", message)])
        return self


def _is_http_url(url: str) -> bool:
    """Return True if a request can be sent to the URL as it is written."""
    if re.fullmatch(r"https?://[!-~]{1,4096}", url):
        with suppress(ValueError):
            parts = urlsplit(url)
            return bool(parts.port != 0 and parts.hostname and parts.hostname.encode("idna"))
    return False


class Acknowledgement(Model):
    """A warning that you accept, so that it no longer makes the cluster unhealthy."""

    warning: str = Field(description="The warning's code, such as `loop_not_realtime`.")
    nodes: list[Name] = Field(
        [], description="The nodes on which the warning is accepted. The default is all nodes."
    )
    reason: str = Field(max_length=200, description="Why you accept it. `status` shows this text.")

    @model_validator(mode="after")
    def _check_constraints(self) -> Self:
        """Check that the code is that of a warning, and that there is a reason."""
        from hafw.base.conditions.catalogue import (
            WARNINGS,  # Most daemons need only their own codes.
        )

        problems = []
        if self.warning not in WARNINGS:
            message = (
                "is not the code of a warning, and problems cannot be acknowledged; "
                "hafwctl status --json shows the codes"
            )
            problems.append(Violation("warning", message))
        if not self.reason.strip():
            problems.append(Violation("reason", "must say why the warning is accepted"))
        raise_problems(problems)
        return self
