"""hafwctl set: change live address lists on all gateways."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from os import environ
from pathlib import Path
from typing import Any

import click

from hafw.base.errors import RefusedError
from hafw.base.human import format_ago_s
from hafw.cli.policy.common import Duration, ask_gateway, checked_reason, local_gateway, warn
from hafw.cli.scope import Scope, find_scope, scope_options
from hafw.cli.show.outcome import (
    attempting,
    change_options,
    changing,
    give_result,
    outcome,
)
from hafw.cli.show.render import format_option, render
from hafw.config.text_file import read_text, text_of
from hafw.features.operations.host_names import HostNames, is_name, read_names
from hafw.features.operations.lists import (
    ask_live_sets,
    lifetime_ms,
    plan_list_change,
    sets_of_list,
)
from hafw.ledger.files import PolicyStore
from hafw.lists.spans import (
    DELETED,
    active_spans,
    spans_of,
    within,
)
from hafw.policy.schema.addresses import MAC, parse_member, union_of
from hafw.policy.schema.list_files import ListFile, read_entries, read_list
from hafw.policy.sets.bans import BanBook
from hafw.policy.sets.blocked_hosts import BLOCKED, BUILT_IN
from hafw.policy.sets.clock import ClusterClock
from hafw.policy.sets.kernel_sets import read_lists
from hafw.policy.sets.list_names import (
    entries_with_timeouts,
    is_in_use,
    macs_of_entries,
    sets_by_list,
)
from hafw.runtime.clients import api

FILE_BYTES_MAX = 64 << 20
_DETAILS = ("mac", "host", "by", "since", "why")
"""The columns that a list has only if one of its entries has a value there."""


@click.group("set")
def set_() -> None:
    """Change address lists at run time, on all gateways.

    NAME is a list in policy.yaml with `live: true`, or `blocked` (also blocked4 and blocked6).
    Packets from a blocked address are dropped before all rules, even in established connections.
    An ENTRY is an address, a network, a range, a MAC or a name from hosts.yaml. In a list that
    refuses, the address of an inside host brings its MAC along, and so both IP versions. A list
    with a URL or DNS names is changed only by `refresh`.
    """


def _entry_arguments(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the arguments NAME and ENTRY, ``--from`` and the scope options to a command."""
    command = click.option(
        "--from",
        "file",
        type=click.Path(dir_okay=False, allow_dash=True),
        help="Read entries from this file, one per line; - is standard input.",
    )(scope_options(command))
    command = click.argument("entries", nargs=-1, metavar="[ENTRY]...")(command)
    return click.argument("name")(command)


_timeout = click.option(
    "--timeout",
    type=Duration("1s", "365d"),
    help="Remove the entries after this time, such as 90s, 1h or 7d.",
)
_why = click.option("--why", type=checked_reason, metavar="TEXT", help="Record the reason.")
_except_local_option = click.option(
    "--except-local",
    is_flag=True,
    help="Leave out the cluster's own networks, next hops and ssh clients.",
)


@set_.command()
@_entry_arguments
@_timeout
@_why
@_except_local_option
@click.option(
    "--yes",
    is_flag=True,
    help="Proceed even if that blocks local addresses or much of the Internet, or an inside "
    "address without its host.",
)
@change_options
def add(timeout: int | None, node: str | None, config_file: Path | None, **what: Any) -> None:
    """Add entries to a list. Adding an entry again never shortens its timeout."""
    _change(find_scope(node, config_file), lifetime_ms(timeout), **what)


@set_.command()
@_entry_arguments
@_timeout
@_why
@_except_local_option
@click.option(
    "--yes",
    is_flag=True,
    help="Proceed even if that blocks local addresses or much of the Internet, or an inside "
    "address without its host, or if it empties the list.",
)
@change_options
def replace(timeout: int | None, node: str | None, config_file: Path | None, **what: Any) -> None:
    """Replace all entries of a list in one step.

    Use this for a feed that you download yourself. An address that is in both the old and the new
    content stays listed throughout. As with `add`, the timeout of an entry that is already listed
    is never shortened.
    """
    _change(find_scope(node, config_file), lifetime_ms(timeout), replaces=True, **what)


@set_.command("del")
@_entry_arguments
@change_options
def delete(node: str | None, config_file: Path | None, **what: Any) -> None:
    """Remove entries, or parts of a listed network. To remove all, name 0.0.0.0/0 ::/0.

    Removing a listed network spares the entries inside it that were added separately.
    """
    _change(find_scope(node, config_file), DELETED, **what)


@set_.command()
@click.argument("names", nargs=-1, metavar="[NAME]...")
@scope_options
@change_options
def refresh(names: Sequence[str], node: str | None, config_file: Path | None) -> None:
    """Fetch lists from their URLs, or resolve their host names, now.

    Without NAME, all such lists are refreshed. A list that cannot be fetched keeps its entries. A
    dry run fetches too, and so tests the source.
    """
    paths = local_gateway(find_scope(node, config_file))
    done = list[dict[str, Any]]()
    errors = list[str]()
    if not (names := names or list(ask_live_sets(paths)[1])):
        warn("the policy in force has no list with a URL or host names")
    give_result(lists=done)
    for name in names:
        request = api.RefreshSet(name, dry_run=bool(outcome().dry_run))
        with attempting():
            result = ask_gateway(paths, request, "hafwctl set list")
        outcome().note(result["changed"])
        done.append({"list": name, "changed": result["changed"], "error": result["error"] or None})
        for warning in result["warnings"]:
            warn(f"{name}: {warning}")
        if result["error"]:
            errors.append(f"{name} is not refreshed: {result['error']}")
        else:
            what = "its source has other entries" if request.dry_run else "has new entries"
            click.echo(f"{name}: {what if result['changed'] else 'is up to date'}", err=True)
    if errors:
        raise RefusedError("\n".join(errors))


@set_.command("list")
@click.argument("name", required=False)
@click.argument("entries", nargs=-1, metavar="[ENTRY]...")
@scope_options
@format_option
def list_(
    name: str | None, entries: Sequence[str], node: str | None, config_file: Path | None, fmt: str
) -> None:
    """Show the address lists that can change at run time, or the entries added to list NAME.

    With ENTRY, only the entries within that address or network are shown.
    """
    scope = find_scope(node, config_file)
    paths = local_gateway(scope)
    store = PolicyStore(paths)
    now = ClusterClock(store).now_ms()
    stored = read_lists(store)
    lists = {set_name: active_spans(spans, now) for set_name, spans in stored.items()}
    in_use, sources = ask_live_sets(paths)
    known = sets_by_list([*in_use, *(set_name for set_name in lists if lists[set_name])])
    rows: list[dict[str, Any]] = []
    if name is None:
        for list_name, sets in known.items():
            count = sum(len(lists.get(set_name, ())) for set_name in sets.values())
            rows.append({"list": list_name, "entries": count, "in_use": is_in_use(sets, in_use)})
        rows = _with_sources(rows, sources, fmt)
    else:
        asked = _read(scope, entries, None).addresses
        names = read_names(scope)
        book = BanBook(stored, now)
        for family, set_name in sets_of_list(name, known).items():
            spans = lists.get(set_name, [])
            if entries:
                spans = within(spans, spans_of(asked.of(family), family, (1, 1)))
            found = [
                {"entry": entry, "left_s": left_s}
                for entry, left_s in entries_with_timeouts(spans, family, now)
            ]
            if family != MAC:
                of_list = BUILT_IN if set_name == BLOCKED[family] else name
                macs = macs_of_entries(stored, of_list, spans, family, now)
                for row, text in zip(found, macs, strict=True):
                    row["mac"] = text
            rows += [_described(row, set_name, names, book) for row in found]
    columns = ["entry", "left_s"]
    if name:
        columns += [key for key in _DETAILS if any(row.get(key) for row in rows)]
        rows = [{key: row.get(key) or None for key in columns} for row in rows]
    click.echo(render(rows, fmt, columns=columns if name else None), nl=False)


def _described(
    row: dict[str, Any], set_name: str, names: HostNames, book: BanBook
) -> dict[str, Any]:
    """Add to an entry the name of its host, and who has added it, when and why."""
    row["host"] = names.name_of(row.get("mac") or row["entry"])
    if book.has_records(set_name):
        family, ends = parse_member(row["entry"])
        record, at_ms = book.find(set_name, spans_of([ends], family, (1, 1))[0])
        if record.by:
            since = datetime.fromtimestamp(at_ms / 1000, UTC).isoformat(timespec="seconds")
            row |= {"by": record.by, "since": since, "why": record.why}
    return row


def _with_sources(
    rows: list[dict[str, Any]], sources: dict[str, dict[str, Any]], fmt: str
) -> list[dict[str, Any]]:
    """Add the source and the age of the refreshed lists to the table of all lists."""
    none = dict.fromkeys(("source", "age_s", "by", "error"))
    if fmt != "pretty":
        return [row | sources.get(row["list"], none) for row in rows]
    shown = {}
    for name, facts in sources.items():
        when = "never" if facts["age_s"] is None else format_ago_s(facts["age_s"])
        shown[name] = {"source": facts["source"], "refreshed": when}
        if facts["error"]:
            warn(f"the last refresh of {name} has failed: {facts['error']}")
    none = dict.fromkeys(("source", "refreshed") if sources else ())
    return [row | shown.get(row["list"], none) for row in rows]


def _change(
    scope: Scope,
    lifetime: int,
    name: str,
    entries: Sequence[str],
    file: str | None,
    *,
    yes: bool = True,
    except_local: bool = False,
    replaces: bool = False,
    why: str | None = None,
) -> None:
    """Add, replace or delete entries of a live list on all gateways, after safety checks.

    `lifetime` is the result of `lifetime_ms`, or `DELETED`.
    """
    if not entries and file is None:
        raise click.UsageError(
            "name an address, a network, a range or a MAC, or a file with --from"
        )
    read = _read(scope, entries, file)
    given = read.addresses
    if not given.count and replaces and not yes:
        raise RefusedError(
            f"there are no entries, so {name} would be emptied: did a download fail? If that is "
            "intended, add --yes (nothing was changed)"
        )
    if not given.count and not replaces:
        warn(f"{file or 'the command line'} has no entries: did a download fail?")
    plan = plan_list_change(
        scope,
        name,
        given,
        lifetime,
        replaces=replaces,
        except_local=except_local,
        force=yes,
        warn=warn,
        note=lambda text: click.echo(text, err=True),
        entries=read.entries,
        by=environ.get("SUDO_USER", "root"),
        why=why or "",
    )
    count = plan.count
    give_result(list=name, entries=count)
    with changing(plan.differs):
        delivery = plan.send()
        give_result(gateways=list(delivery.errors), away=delivery.away)
        delivery.check(warn)
    gateways = ", ".join(delivery.errors)
    verb = "in all" if replaces else "added" if lifetime else "removed"
    click.echo(
        f"{name}: {count} {'entry' if count == 1 else 'entries'} {verb} on {gateways}", err=True
    )


def _read(scope: Scope, entries: Sequence[str], file: str | None) -> ListFile:
    """Parse the entries from the command line and the file. Raises RefusedError for a bad one."""
    words = re.split(r"[,\r\n]", "\n".join(entries))
    if any(is_name(word.strip()) for word in words):
        words = read_names(scope, needed=True).as_entries(words)
    typed = read_entries(words)
    problems = [f"{entry}: {why}" for _, entry, why in typed.problems + typed.doubts]
    if file is not None:
        if file == "-":
            data = sys.stdin.buffer.read(FILE_BYTES_MAX + 1)
            text = text_of(file, data, bytes_max=FILE_BYTES_MAX)
        else:
            text = read_text(Path(file), bytes_max=FILE_BYTES_MAX)
        read = read_list(text)
        typed.addresses = union_of([typed.addresses, read.addresses])
        for family, ranges in read.entries.items():
            typed.entries[family] += ranges
        bad = sorted(read.problems + read.doubts)
        problems += [f"{file}:{line}: {entry}: {why}" for line, entry, why in bad]
    if problems:
        raise RefusedError("\n".join(problems) + " (nothing was changed)")
    return typed
