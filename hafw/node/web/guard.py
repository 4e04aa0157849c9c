"""Check the token of each request of the HTTP API, and write the audit log. Shell.

hafw-webd is not trusted. hafwd checks every call itself, so a compromised hafw-webd can do only
what the tokens that pass through it allow.
"""

from __future__ import annotations

import asyncio
import time  # noqa: TID251 - a shell
from contextlib import suppress
from typing import Literal, Protocol

import msgspec
import structlog  # noqa: TID251 - a shell

from hafw.base.errors import HafwError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.logs import LogRateLimiter
from hafw.node.web import audit, contract, model
from hafw.node.web.contract import ApiError, Call, Caller, Reply, Scope
from hafw.node.web.tokens import Token, find_token, read_tokens

WAITING_MAX = 4
"""The most changes, and the most searches, that may be open. Each kind runs one at a time."""
AUDITED_ENTRIES_MAX = 100


class Operations(Protocol):
    """What carries out the requests that `WebGuard` has let through. Methods raise HafwError."""

    def describe(self, token: Token) -> model.Access:
        """Return what a client may know about its own token."""

    async def read(
        self, request: contract.PublicRequest | contract.ReadRequest | contract.JobRead
    ) -> bytes:
        """Return the body of the response to a request that changes nothing."""

    async def change(self, request: contract.Change, token: str, client: str) -> model.Changed:
        """Make a change, given the name of the token and the address of the client."""


class _Turns:
    """A lock for slow work, which refuses instead of letting many callers wait."""

    def __init__(self, what: str) -> None:
        self._what = what
        self._lock = asyncio.Lock()
        self._open = 0

    async def __aenter__(self) -> None:
        if self._open >= WAITING_MAX:
            raise ApiError("rate_limited", f"{WAITING_MAX} {self._what} are in progress")
        self._open += 1
        await self._lock.acquire()

    async def __aexit__(self, *_error: object) -> None:
        self._open -= 1
        self._lock.release()


class WebGuard:
    """The authorization, limits and audit log for all calls of hafw-webd."""

    def __init__(
        self,
        paths: NodePaths,
        operations: Operations,
        log: structlog.stdlib.BoundLogger,
        *,
        enabled: bool,
    ) -> None:
        self._paths = paths
        self._operations = operations
        self._log = log
        self._enabled = enabled
        self._changes = _Turns("changes")
        self._searches = _Turns("searches")
        self._denials = LogRateLimiter()

    async def answer(self, call: Call) -> Reply:
        """Carry out one call if its token allows that, and return the reply."""
        try:
            return Reply(call.number, await self._carry_out(call.caller, call.request))
        except (HafwError, OSError) as error:
            return Reply(call.number, code=contract.error_code(error), error=str(error))
        except (LookupError, TypeError, ValueError):  # A bug must not let a client end hafwd.
            self._log.exception("api_request_failed", request=type(call.request).__name__)
            return Reply(call.number, code="internal", error="hafwd has a bug; see its log")

    async def _carry_out(self, caller: Caller, request: contract.Request) -> bytes:
        """Return the body of the response to a request. Raises HafwError."""
        if isinstance(request, contract.PublicRequest):
            return await self._operations.read(request)
        if isinstance(request, contract.Authorize):
            await self._authorize(caller, request.scope)
            return b""
        if isinstance(request, contract.DescribeToken):
            token = await self._authorize(caller, "any")
            return msgspec.json.encode(self._operations.describe(token))
        is_job = isinstance(request, contract.JobRead | contract.JobChange)
        if isinstance(request, contract.ReadRequest | contract.JobRead):
            await self._authorize(caller, "hosts" if is_job else "read")
            if isinstance(request, contract.Read):
                return await self._operations.read(request)
            async with self._searches:
                return await self._operations.read(request)
        token = await self._authorize(caller, "hosts" if is_job else "write")
        async with self._changes:
            return msgspec.json.encode(await self._change(request, token.name, caller.address))

    async def _authorize(self, caller: Caller, scope: Scope | Literal["any"]) -> Token:
        """Return the caller's token if it has the scope. Otherwise record and raise ApiError."""
        try:
            token = find_token(read_tokens(self._paths), caller.token) if self._enabled else None
        except StateError:
            raise ApiError("unavailable", "cannot read the tokens; see hafwctl status") from None
        if token is not None and scope in ("any", *token.scopes):
            return token
        error = ApiError("unauthorized", "the token is missing or unknown")
        if token is not None:
            error = ApiError("forbidden", f"the token {token.name} lacks the scope {scope}")
        # Denials are limited, so that nobody can push the changes out of the log without a token.
        left_out = self._denials.admit({"event": error.code}, now=time.monotonic())
        if left_out is not None:
            with suppress(StateError):
                await self._audit(
                    "denied", token=token and token.name, client=caller.address, scope=scope,
                    code=error.code, left_out=left_out,
                )  # fmt: skip
        raise error

    async def _change(self, request: contract.Change, token: str, client: str) -> model.Changed:
        """Make a change between two audit records. Without the first, nothing is changed."""
        facts = {
            "token": token, "client": client, "operation": contract.OPERATIONS[type(request)],
            "name": request.name, "dry_run": request.body.dry_run,
        }  # fmt: skip
        body = msgspec.structs.asdict(request.body)
        if entries := body.get("entries"):
            body |= {"entries": entries[:AUDITED_ENTRIES_MAX], "count": len(entries)}
        try:
            await self._audit("requested", **facts | body)
        except StateError as error:
            raise ApiError("unavailable", f"{error}; nothing was changed") from None
        try:
            outcome = await self._operations.change(request, token, client)
        except (HafwError, OSError) as error:
            with suppress(StateError):
                await self._audit(
                    "failed", **facts, code=contract.error_code(error), error=str(error)
                )
            raise
        with suppress(StateError):
            await self._audit("done", **facts, changed=outcome["changed"])
        if outcome["changed"] and not outcome["dry_run"]:
            message = f"API token {token} from {client}: {facts['operation']} {request.name}"
            self._log.info("api_change_made", message=message, subject=request.name, **facts)
        return outcome

    async def _audit(self, event: str, **facts: object) -> None:
        """Append a record to the audit log, in a thread. Raises StateError."""
        await asyncio.to_thread(audit.record, self._paths, event, **facts)
