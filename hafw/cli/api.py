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
from typing import Any, get_args

import click

from hafw.base.errors import RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.cli.raft import own_node
from hafw.cli.scope import find_scope, require_root, scope_options
from hafw.cli.show.outcome import change_options, changing, give_result, json_option
from hafw.cli.show.render import format_option, render
from hafw.node.web import audit as audit_log
from hafw.node.web import tokens
from hafw.node.web.contract import NAME_PATTERN, TOKEN_PATTERN, Scope
from hafw.node.web.tokens import LocalToken, SharedToken, Token


@click.group()
def api() -> None:
    """Manage the HTTP API, which `api` in cluster.yaml turns on."""


@api.group()
def token() -> None:
    """Manage the tokens. Those of a gateway are valid on all gateways; a witness has its own."""


@token.command()
@click.argument("name")
@click.option(
    "--scope",
    "access",
    type=click.Choice(get_args(Scope)),
    multiple=True,
    help="What the token allows; `read` by default. `write` includes `read`, and `hosts` allows "
    "only the jobs with devices and VPN users. Repeat the option for several scopes.",
)
@click.option(
    "--from",
    "given",
    type=click.Path(dir_okay=False, allow_dash=True),
    help="Use the token in this file instead of a new one; - is standard input.",
)
@scope_options
@change_options
def add(
    name: str,
    access: tuple[Scope, ...],
    given: str | None,
    node: str | None,
    config_file: Path | None,
) -> None:
    """Create a token and print it. Only its hash is stored, so it cannot be shown again.

    If NAME exists with this scope, nothing changes and no token is printed. The API itself needs
    `api: {enabled: true}` in cluster.yaml, and a rule that opens its port.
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
    scopes = tokens.with_included(access or ["read"])
    sha256 = tokens.hash_secret(secret)
    nodes = _local_nodes(node, config_file)
    if "hosts" in scopes and not (nodes := [paths for paths in nodes if _is_gateway(paths)]):
        raise RefusedError("a witness knows no hosts: add a token with that scope on a gateway")

    def with_token(paths: NodePaths, stored: list[Token]) -> list[Token]:
        """Return a node's tokens with the new one. Raises RefusedError."""
        rivals = [old for old in stored if old.name == name or old.sha256 == sha256]
        for old in rivals:
            if (old.name, old.scopes) == (name, scopes) and (old.sha256 == sha256 or not given):
                return stored
        if rivals:
            raise RefusedError(
                f"the token {rivals[0].name} exists with another name, scope or value; to replace "
                f"it, first run: hafwctl api token revoke {rivals[0].name}"
            )
        if len(stored) >= tokens.TOKENS_MAX:
            raise RefusedError(f"a node has at most {tokens.TOKENS_MAX} tokens")
        revocations = tokens.read_revocations(paths).get(sha256, 0)
        if _is_gateway(paths):
            return [*stored, SharedToken(name, scopes, sha256, now, revocations)]
        new = LocalToken(name, "write" if "write" in scopes else "read", sha256, now, revocations)
        return [*stored, new]

    scope = tokens.format_scopes(scopes)
    give_result(name=name, scope=scope)
    changed = _change_tokens(nodes, with_token, "token_added", token=name, scope=scope)
    if changed and not given:
        give_result(secret, token=secret)
    places = {
        _valid_on(paths, stored)
        for paths in nodes
        for stored in tokens.read_tokens(paths)
        if stored.name == name
    }
    text = "was added" if changed else "exists already"
    click.echo(f"the token {name} {text}, for {' and '.join(sorted(places))}", err=True)


@token.command()
@click.argument("name")
@scope_options
@change_options
def revoke(name: str, node: str | None, config_file: Path | None) -> None:
    """Remove a token, and close the event streams that were opened with it.

    The other nodes remove it within seconds, or when they return. If this node knows several
    tokens of that name, all are revoked.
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
    """List the tokens that this node accepts, with their scopes and where they are valid."""
    rows = [
        {
            "node": paths.node,
            "name": token.name,
            "scope": tokens.format_scopes(token.scopes),
            "valid_on": _valid_on(paths, token),
            "created": token.created,
        }
        for paths in _local_nodes(node, config_file)
        for token in tokens.read_tokens(paths)
    ]
    columns = ("node", "name", "scope", "created", "valid_on")
    click.echo(render(rows, fmt, columns=columns), nl=False)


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


def _is_gateway(paths: NodePaths) -> bool:
    """Return True if a node is a gateway. Only those have the sync key."""
    return paths.sync_key.exists()


def _valid_on(paths: NodePaths, stored: Token) -> str:
    """Return where a token of this node is valid."""
    return "all gateways" if isinstance(stored, SharedToken) else f"{paths.node} only"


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
    change: Callable[[NodePaths, list[Token]], list[Token]],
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
                if removed:
                    removed.sort(key=lambda old: old.revocations)  # The highest count wins.
                    revocations = {old.sha256: old.revocations + 1 for old in removed}
                    tokens.revoke(paths, revocations, is_own=True)
                else:
                    tokens.write_tokens(paths, after)
                try:
                    audit_log.record(paths, event, **facts, user=environ.get("SUDO_USER", "root"))
                except StateError as error:  # A full disk must not prevent a revocation.
                    click.echo(f"hafwctl: warning: {error}", err=True)
    return [paths.node for paths in wanted]
