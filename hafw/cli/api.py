"""hafwctl api: the tokens, the certificate and the audit log of the HTTP API."""

from __future__ import annotations

import heapq
import json
import re
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from datetime import UTC, datetime
from os import environ
from pathlib import Path
from typing import Any

import click
from msgspec.structs import replace

from hafw.base.errors import RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.cli.raft import own_node
from hafw.cli.scope import find_scope, require_root, scope_options
from hafw.cli.show.outcome import change_options, changing, give_result, json_option
from hafw.cli.show.render import format_option, render
from hafw.node.web import audit as audit_log
from hafw.node.web import tokens
from hafw.node.web.contract import NAME_PATTERN, TOKEN_PATTERN, Scope
from hafw.node.web.tokens import StoredToken


@click.group()
def api() -> None:
    """Manage the HTTP API, which `api` in cluster.yaml turns on."""


@api.group()
def token() -> None:
    """Manage this node's tokens. Each node has its own, and a revocation reaches all."""


@token.command()
@click.argument("name")
@click.option(
    "--scope",
    "access",
    type=click.Choice(["read", "write"]),
    default="read",
    show_default=True,
    help="What the token allows. `write` includes `read`.",
)
@click.option(
    "--from",
    "given",
    type=click.Path(dir_okay=False, allow_dash=True),
    help="Use the token in this file, such as another node's; - is standard input.",
)
@scope_options
@change_options
def add(
    name: str, access: Scope, given: str | None, node: str | None, config_file: Path | None
) -> None:
    """Create a token and print it. Only its hash is stored, so it cannot be shown again.

    If NAME exists with this scope, nothing changes and no token is printed.
    """
    if not re.fullmatch(NAME_PATTERN, name):
        raise click.UsageError("NAME has up to 32 of a-z, 0-9 and -, and starts with a letter")
    secret = tokens.new_secret()
    if given is not None:
        with click.open_file(given, errors="replace") as file:
            secret = file.read(1024).strip()
    if not re.fullmatch(TOKEN_PATTERN, secret):
        raise click.UsageError("a token has 32 to 128 letters, digits or characters of ._~+/=-")
    now = datetime.now(UTC).isoformat(timespec="seconds")
    new = StoredToken(name, access, tokens.hash_secret(secret), now)
    nodes = _local_nodes(node, config_file)

    def with_token(paths: NodePaths, stored: list[StoredToken]) -> list[StoredToken]:
        """Return a node's tokens with the new one. Raises RefusedError."""
        for old in stored:
            is_same = old.sha256 == new.sha256
            if (old.name, old.scope) == (name, access) and (is_same or not given):
                return stored
            if old.name == name or is_same:
                raise RefusedError(
                    f"the token {old.name} exists with another name, scope or value; to replace "
                    f"it, first run: hafwctl api token revoke {old.name}"
                )
        if len(stored) >= tokens.TOKENS_MAX:
            raise RefusedError(f"a node has at most {tokens.TOKENS_MAX} tokens")
        revocations = tokens.read_revocations(paths).get(new.sha256, 0)
        return [*stored, replace(new, revocations=revocations)]

    give_result(name=name, scope=access)
    changed = _change_tokens(nodes, with_token, "token_added", token=name, scope=access)
    if changed and not given:
        give_result(secret, token=secret)
    text = f"was added on {', '.join(changed)}" if changed else "exists already"
    click.echo(f"the token {name} {text}", err=True)


@token.command()
@click.argument("name")
@scope_options
@change_options
def revoke(name: str, node: str | None, config_file: Path | None) -> None:
    """Remove a token, and close the event streams that were opened with it.

    Other nodes that have the same token remove it within seconds, or when they return.
    The command also succeeds if the token does not exist.
    """
    give_result(name=name)
    nodes = _local_nodes(node, config_file)
    changed = _change_tokens(
        nodes,
        lambda _paths, stored: [token for token in stored if token.name != name],
        "token_revoked",
        token=name,
    )
    if changed:
        click.echo(f"the token {name} was revoked on {', '.join(changed)}", err=True)
        return
    valid = sorted({stored.name for paths in nodes for stored in tokens.read_tokens(paths)})
    others = f"; still valid: {', '.join(valid)}" if valid else ""
    text = f"there is no token {name}, so nothing was revoked{others}"
    click.echo(f"hafwctl: warning: {text}", err=True)


@token.command("list")
@scope_options
@format_option
def list_(node: str | None, config_file: Path | None, fmt: str) -> None:
    """List the names and scopes of the tokens."""
    rows = [
        {"node": paths.node, "name": token.name, "scope": token.scope, "created": token.created}
        for paths in _local_nodes(node, config_file)
        for token in tokens.read_tokens(paths)
    ]
    click.echo(render(rows, fmt, columns=("node", "name", "scope", "created")), nl=False)


@api.command()
@scope_options
@json_option
def certificate(node: str | None, config_file: Path | None) -> None:
    """Print this node's TLS certificate, for clients to trust. The key is not printed."""
    from cryptography import x509
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.serialization import Encoding

    from hafw.node.web.certificate import certificate_file

    require_root()
    file = certificate_file(NodePaths(own_node(find_scope(node, config_file))))
    if not file.exists():
        raise StateError(f"there is no {file}: hafwd creates it if cluster.yaml has api.enabled")
    try:
        found = x509.load_pem_x509_certificate(file.read_bytes())
    except ValueError:
        raise StateError(f"{file} has no certificate: remove the file to get a new one") from None
    pem = found.public_bytes(Encoding.PEM).decode()
    digest = found.fingerprint(SHA256())
    sha256 = digest.hex(":").upper()
    expires = found.not_valid_after_utc.isoformat()
    give_result(pem.rstrip(), certificate=pem, sha256=sha256, expires=expires, file=str(file))
    click.echo(f"SHA-256 fingerprint {sha256}\nvalid until {expires}", err=True)


@api.command()
@click.option(
    "--limit",
    type=click.IntRange(1, 10**6),
    default=50,
    show_default=True,
    metavar="N",
    help="Show the last N records.",
)
@scope_options
@format_option
def audit(limit: int, node: str | None, config_file: Path | None, fmt: str) -> None:
    """Show this node's audit log: changes, denied requests, and added or revoked tokens."""
    logs = map(audit_log.read_records, _local_nodes(node, config_file))
    records = list(deque(heapq.merge(*logs, key=lambda record: record["time"]), limit))
    if fmt == "json":
        click.echo(render(records, fmt), nl=False)
        return
    columns = ("time", "node", "event", "token", "client")
    rows = [
        {key: record.pop(key, None) for key in columns} | {"details": _details(record)}
        for record in records
    ]
    click.echo(render(rows, fmt, columns=(*columns, "details")), nl=False)


def _details(facts: dict[str, Any]) -> str:
    """Format the facts of a record as ``key=JSON``, so that a client's text stays inert."""
    return " ".join(
        f"{key}={json.dumps(value)}" for key, value in facts.items() if value or key == "changed"
    )


def _local_nodes(node: str | None, config_file: Path | None) -> list[NodePaths]:
    """Return the paths of this machine's node, or of all nodes of a lab. Raises StateError."""
    from hafw.status.client import require_local

    require_root()
    scope = find_scope(node, config_file)
    for name in scope.nodes:
        require_local(name)
        if not NodePaths(name).etc.is_dir():
            raise StateError(f"{name} is not a node of this machine: it has no keys here")
    return [NodePaths(name) for name in scope.nodes]


def _change_tokens(
    nodes: list[NodePaths],
    change: Callable[[NodePaths, list[StoredToken]], list[StoredToken]],
    event: str,
    **facts: str,
) -> list[str]:
    """Change each node's tokens, record that, and return the nodes whose tokens have changed."""
    with ExitStack() as locks:
        wanted = {}
        for paths in nodes:
            locks.enter_context(audit_log.locked_directory(paths.etc))
            stored = tokens.read_tokens(paths)
            if (after := change(paths, stored)) != stored:
                wanted[paths] = after
        with changing(lambda: bool(wanted)):
            for paths, after in wanted.items():
                removed = [old for old in tokens.read_tokens(paths) if old not in after]
                revocations = {old.sha256: old.revocations + 1 for old in removed}
                tokens.revoke(paths, revocations, is_own=True)
                tokens.write_tokens(paths, after)
                try:
                    audit_log.record(paths, event, **facts, user=environ.get("SUDO_USER", "root"))
                except StateError as error:  # A full disk must not prevent a revocation.
                    click.echo(f"hafwctl: warning: {error}", err=True)
    return [paths.node for paths in wanted]
