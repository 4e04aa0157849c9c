"""hafwctl set: change live address lists on all gateways."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any

import click
import msgspec

from hafw.cli.policy.common import Duration, ask_gateway, gateways_of, local_gateway, warn
from hafw.cli.scope import Scope, find_scope, scope_options
from hafw.cli.show.outcome import (
    UnknownOutcomeError,
    attempting,
    change_options,
    changing,
    give_result,
    outcome,
)
from hafw.cli.show.render import format_option, render
from hafw.clients import api
from hafw.config.text_file import read_text, text_of
from hafw.errors import KernelError, RefusedError
from hafw.human import first_few, format_ago_s
from hafw.kernel.logins import SSH_PORT, read_logins, ssh_clients
from hafw.kernel.routes import read_local_routes
from hafw.kernel.sshd import ssh_connection, sshd_ports
from hafw.paths import NodePaths
from hafw.policy.lint.own_networks import (
    UNSPECIFIED,
    OwnNetwork,
    cut_off,
    own_host,
    own_networks,
    routed_networks,
    too_wide,
)
from hafw.policy.lint.own_networks import WIDE_RANGE_SIZE as WIDE_RANGE_SIZE  # A released name.
from hafw.policy.schema.addresses import AddressList, list_of, union_of
from hafw.policy.schema.list_files import read_entries, read_list
from hafw.policy.store.files import PolicyStore
from hafw.policy.store.kernel_sets import BLOCKED, never_blocked, now_ms, read_lists
from hafw.policy.store.list_names import Sets, entries_with_timeouts, sets_by_list, span_texts
from hafw.policy.store.spans import (
    DELETED,
    FOREVER,
    Lists,
    active_spans,
    range_of,
    replacement,
    spans_of,
    within,
)
from hafw.status.gather import node_namespace

FILE_BYTES_MAX = 64 << 20


@click.group("set")
def set_() -> None:
    """Change address lists at run time, on all gateways.

    NAME is a list in policy.yaml with `live: true`, or `blocked` (also blocked4 and blocked6).
    Packets from a blocked address are dropped before all rules, even in established flows. An
    ENTRY is an address, a network or a range. A list with a URL or host names is changed only by
    `refresh`.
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
_except_local_option = click.option(
    "--except-local",
    is_flag=True,
    help="Leave out the cluster's own networks, next hops and ssh clients.",
)


@set_.command()
@_entry_arguments
@_timeout
@_except_local_option
@click.option(
    "--yes",
    is_flag=True,
    help="Proceed even if that blocks local addresses or much of the Internet.",
)
@change_options
def add(timeout: int | None, node: str | None, config_file: Path | None, **what: Any) -> None:
    """Add entries to a list. Adding an entry again never shortens its timeout."""
    until = now_ms() + 1000 * timeout if timeout else FOREVER
    _change(find_scope(node, config_file), until, **what)


@set_.command()
@_entry_arguments
@_timeout
@_except_local_option
@click.option(
    "--yes",
    is_flag=True,
    help="Proceed even if that blocks local addresses or much of the Internet, or empties the "
    "list.",
)
@change_options
def replace(timeout: int | None, node: str | None, config_file: Path | None, **what: Any) -> None:
    """Replace all entries of a list in one step.

    Use this for a feed that you download yourself. An address that is in both the old and the new
    content stays listed throughout. As with `add`, the timeout of an entry that is already listed
    is never shortened.
    """
    until = now_ms() + 1000 * timeout if timeout else FOREVER
    _change(find_scope(node, config_file), until, replaces=True, **what)


@set_.command("del")
@_entry_arguments
@change_options
def delete(node: str | None, config_file: Path | None, **what: Any) -> None:
    """Remove entries, or parts of a listed network. To remove all, name 0.0.0.0/0 ::/0."""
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
    if not (names := names or list(_live_sets(paths)[1])):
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
    paths = local_gateway(find_scope(node, config_file))
    now = now_ms()
    stored = read_lists(PolicyStore(paths))
    lists = {set_name: active_spans(spans, now) for set_name, spans in stored.items()}
    in_use, sources = _live_sets(paths)
    known = sets_by_list([*in_use, *(set_name for set_name in lists if lists[set_name])])
    rows: list[dict[str, Any]] = []
    if name is None:
        for each, sets in known.items():
            count = sum(len(lists.get(set_name, ())) for set_name in sets.values())
            rows.append({"list": each, "entries": count, "in_use": min(sets.values()) in in_use})
        rows = _with_sources(rows, sources, fmt)
    else:
        asked = _read(entries or ("0.0.0.0/0", "::/0"), None)
        for family, set_name in _sets_of(name, known).items():
            spans = within(lists.get(set_name, []), spans_of(asked.of(family), family, (1, 1)))
            for entry, left_s in entries_with_timeouts(spans, family, now):
                rows.append({"entry": entry, "left_s": left_s})
    click.echo(render(rows, fmt, columns=("entry", "left_s") if name else None), nl=False)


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
    until: int,
    name: str,
    entries: Sequence[str],
    file: str | None,
    *,
    yes: bool = True,
    except_local: bool = False,
    replaces: bool = False,
) -> None:
    """Add, replace or delete entries of a live list on all gateways, after safety checks.

    `until` is the entries' expiry in Unix milliseconds, or `FOREVER` or `DELETED`.
    """
    if not entries and file is None:
        raise click.UsageError("name an address, a network or a range, or a file with --from")
    paths = local_gateway(scope)
    given = _read(entries, file)
    if not given.count and replaces and not yes:
        raise RefusedError(
            f"there are no entries, so {name} would be emptied: did a download fail? If that is "
            "intended, add --yes (nothing was changed)"
        )
    if not given.count and not replaces:
        warn(f"{file or 'the command line'} has no entries: did a download fail?")
    before = read_lists(PolicyStore(paths)) if until == DELETED else {}
    in_use, sources = _live_sets(paths)
    if name in sources:
        raise RefusedError(
            f"{name} gets its entries from {sources[name]['source']}; to fetch them now: hafwctl "
            f"set refresh {name}. For entries of your own, use a second list with live: true"
        )
    sets = _sets_of(name, sets_by_list([*in_use, *before]))
    now = now_ms()
    for family in (family for family in (4, 6) if given.of(family) and family not in sets):
        raise RefusedError(f"{name} takes no IPv{family}: blocked{family} does")
    if except_local:
        given = _except_local(scope, given)
    if not yes and set(sets.values()) <= set(BLOCKED.values()):
        _refuse_cutting_off(scope, given, None if replaces else paths)
    wanted: Lists = {}
    for family in (family for family in sets if given.of(family) or replaces):
        spans = wanted[sets[family]] = spans_of(given.of(family), family, (now, until))
        if until != DELETED and (
            own := within(never_blocked(scope.config(), sets[family]), spans)
        ):
            warn(f"the nodes' own addresses are not blocked: {first_few(span_texts(own, family))}")
    count = given.count
    if until == DELETED and not any(
        within(active_spans(before.get(set_name, []), now), spans)
        for set_name, spans in wanted.items()
    ):
        count = 0
        warn(
            f"nothing was removed: these addresses are not among the entries added to {name}. "
            "This command does not remove entries that come from policy.yaml or nft"
        )
    if replaces:
        wanted = _replacement_changes(read_lists(PolicyStore(paths)), wanted, until, now)
    give_result(list=name, entries=count)
    with changing(lambda: _differs(read_lists(PolicyStore(paths)), wanted, now)):
        gateways = _send(paths, name, wanted)
    verb = "in all" if replaces else "added" if until else "removed"
    click.echo(
        f"{name}: {count} {'entry' if count == 1 else 'entries'} {verb} on {gateways}", err=True
    )


def _except_local(scope: Scope, given: AddressList) -> AddressList:
    """Remove the networks that must stay reachable, and the unspecified addresses."""
    own = [one.network for one in must_stay_reachable(scope)]
    kept = given.without(list_of([*own, *UNSPECIFIED]))
    if left_out := given.without(kept).texts():
        if not kept.count:
            raise RefusedError(
                f"--except-local leaves out all entries: {first_few(left_out)}. To list local "
                "hosts, run the command without it (nothing was changed)"
            )
        click.echo(f"left out as local: {first_few(left_out)}", err=True)
    return kept


def _refuse_cutting_off(scope: Scope, given: AddressList, adds_to: NodePaths | None) -> None:
    """Refuse entries for `blocked` that would cut off the site or its operator.

    `adds_to` is the gateway whose current entries stay and are counted with the new ones.
    """
    stored = read_lists(PolicyStore(adds_to)) if adds_to else {}
    now = now_ms()
    ipv4, ipv6 = (
        tuple(map(range_of, active_spans(stored.get(BLOCKED[f], []), now))) for f in (4, 6)
    )
    if lost := cut_off(must_stay_reachable(scope), given, AddressList(ipv4, ipv6)):
        raise RefusedError(
            f"that would block {first_few(lost)}. To load the entries without the cluster's own "
            "networks, add --except-local; if that is intended, add --yes (nothing was changed)"
        )
    if family := too_wide(given):
        raise RefusedError(
            f"that blocks a large part of all IPv{family} addresses, perhaps yours; if that is "
            "intended, add --yes (nothing was changed)"
        )


def _replacement_changes(stored: Lists, wanted: Lists, until: int, now: int) -> Lists:
    """Return the changes that turn the stored lists into the wanted ones; warn of kept
    timeouts.
    """
    longer = sum(
        len(within(active_spans(stored.get(set_name, []), until), spans))
        for set_name, spans in wanted.items()
    )
    if longer:
        warn(f"entries that are listed for longer keep their timeouts ({longer} of them)")
    return {name: replacement(stored.get(name, []), spans, now) for name, spans in wanted.items()}


def _differs(stored: Lists, wanted: Lists, now: int) -> bool:
    """Return whether a change would list or remove an address, or extend a timeout."""
    for name, spans in wanted.items():
        listed = active_spans(stored.get(name, []), now)
        added = active_spans(spans, now)
        removed = [span for span in spans if span[2][1] == DELETED]
        if within(listed, removed) or replacement(within(listed, added), added, now):
            return True
    return False


def _send(paths: NodePaths, name: str, wanted: Lists) -> str:
    """Have hafwd make the change, and return the names of the gateways that have made it."""
    with NamedTemporaryFile(dir=paths.run) as changes:
        changes.write(msgspec.msgpack.encode(wanted))
        changes.flush()
        result = ask_gateway(paths, api.SetChange(changes.name), f"hafwctl set list {name}")
    give_result(gateways=list(result["errors"]), away=result["away"])
    for away in result["away"]:
        warn(f"{away} does not answer: it catches up when it is back")
    if errors := [f"{node}: {error}" for node, error in result["errors"].items() if error]:
        raise UnknownOutcomeError("\n".join(errors))
    return ", ".join(result["errors"])


def _read(entries: Sequence[str], file: str | None) -> AddressList:
    """Parse the entries from the command line and the file. Raises RefusedError for a bad one."""
    typed = read_entries(re.split(r"[,\r\n]", "\n".join(entries)))
    addresses = typed.addresses
    problems = [f"{entry}: {why}" for _, entry, why in typed.problems + typed.doubts]
    if file is not None:
        if file == "-":
            data = sys.stdin.buffer.read(FILE_BYTES_MAX + 1)
            text = text_of(file, data, bytes_max=FILE_BYTES_MAX, fallback="latin-1")
        else:
            text = read_text(Path(file), bytes_max=FILE_BYTES_MAX, fallback="latin-1")
        read = read_list(text)
        addresses = union_of([addresses, read.addresses])
        bad = sorted(read.problems + read.doubts)
        problems += [f"{file}:{line}: {entry}: {why}" for line, entry, why in bad]
    if problems:
        raise RefusedError("\n".join(problems) + " (nothing was changed)")
    return addresses


def _live_sets(paths: NodePaths) -> tuple[list[str], dict[str, dict[str, Any]]]:
    """Ask hafwd for the names of the live nftables sets, and for the refreshed lists' facts."""
    result = ask_gateway(paths, api.LiveSets(), "hafwctl status")
    return list(result["sets"]), result.get("sources", {})


def _sets_of(name: str, known: dict[str, Sets]) -> Sets:
    """Return the nftables sets of a live list. Raises RefusedError if the list is unknown."""
    known = {"blocked": BLOCKED} | known
    if name not in known:
        raise RefusedError(
            f"there is no live list {name}; the lists are {', '.join(known)}. To create one, add "
            f"this to policy.yaml: addresses: {{{name}: {{live: true}}}}"
        )
    return known[name]


def must_stay_reachable(scope: Scope) -> list[OwnNetwork]:
    """List the networks that `hafwctl set` must not block without confirmation.

    These are the cluster's networks, and the routes and ssh clients of the local gateways.
    """
    found = own_networks(scope.config())
    connection = ssh_connection()
    for name in gateways_of(scope):
        with node_namespace(name, NodePaths(name)):
            logins = read_logins(*{SSH_PORT, *sshd_ports(connection)})
            try:
                found += routed_networks(read_local_routes())
            except KernelError as error:
                warn(f"the next hops of {name} are not known: {error}")
        found += [own_host(client, "ssh client") for client in ssh_clients(connection, logins)]
    # `blocked` never drops packets from a link-local IPv6 address.
    return [one for one in found if not (one.network.version == 6 and one.network.is_link_local)]
