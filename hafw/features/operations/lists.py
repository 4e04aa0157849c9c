"""Check a change of a live list, and make it on all gateways. Shell."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address, ip_network
from math import ceil
from tempfile import NamedTemporaryFile
from typing import Any

import msgspec

from hafw.base.errors import KernelError, RefusedError, UnknownOutcomeError
from hafw.base.human import first_few
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.features.operations.blocked_hosts import (
    Listed,
    host_changes,
    hosts_to_block,
    with_hosts_lifted,
)
from hafw.features.operations.scope import Scope, Tell, ask_gateway, gateways_of, local_gateway
from hafw.features.operations.sessions import sparing_own_session
from hafw.kernel.logins import SSH_PORT, read_logins, ssh_clients
from hafw.kernel.routes import read_local_routes
from hafw.kernel.sshd import ssh_connection, sshd_ports
from hafw.ledger.files import PolicyStore
from hafw.lists.nested_entries import inner_entries, is_everything, keeping_inner
from hafw.lists.spans import (
    DELETED,
    FOREVER,
    Lists,
    Span,
    active_spans,
    range_of,
    replacement,
    spans_of,
    within,
    without,
)
from hafw.policy.lint.own_networks import (
    UNSPECIFIED,
    OwnNetwork,
    cut_off,
    own_host,
    own_networks,
    routed_networks,
    too_wide,
)
from hafw.policy.schema.addresses import MAC, AddressList, Range, list_of, mac_text
from hafw.policy.schema.fields import merge_ranges
from hafw.policy.sets.bans import record_changes
from hafw.policy.sets.blocked_hosts import BLOCKED, BUILT_IN
from hafw.policy.sets.clock import ClusterClock
from hafw.policy.sets.kernel_sets import never_blocked, read_lists
from hafw.policy.sets.list_names import Sets, sets_by_list, span_texts
from hafw.runtime.clients import api
from hafw.runtime.clients.namespace import node_namespace

_EVERYTHING = list_of([ip_network("0.0.0.0/0"), ip_network("::/0")])
"""Removing these addresses from a list removes its MACs too."""
_NO_MAC = (
    "a live list takes MACs only if it is the source of an entry for inside hosts, and never a "
    "destination or a part of notrack"
)


@dataclass(frozen=True, slots=True)
class ListDelivery:
    """Which gateways a change has reached."""

    errors: dict[str, str]
    """The error of each gateway that has answered, or "" if it has made the change."""
    away: list[str]

    def check(self, warn: Tell) -> None:
        """Warn of absent gateways, and raise UnknownOutcomeError if a gateway has failed."""
        for node in self.away:
            warn(f"{node} does not answer: it catches up when it is back")
        if errors := [f"{node}: {error}" for node, error in self.errors.items() if error]:
            raise UnknownOutcomeError("\n".join(errors))


@dataclass(frozen=True, slots=True)
class ListPlan:
    """A change of `count` entries of a live list, which has passed the safety checks."""

    paths: NodePaths
    name: str
    count: int
    changes: Lists
    time_ms: int

    def differs(self) -> bool:
        """Return whether the change would have any effect."""
        return _differs(read_lists(PolicyStore(self.paths)), self.changes, self.time_ms)

    def send(self) -> ListDelivery:
        """Have hafwd make the change on all gateways. Raises HafwError."""
        with sparing_own_session(self.paths), NamedTemporaryFile(dir=self.paths.run) as file:
            file.write(msgspec.msgpack.encode(self.changes))
            file.flush()
            request = api.SetChange(file.name)
            result = ask_gateway(self.paths, request, f"hafwctl set list {self.name}")
        return ListDelivery(result["errors"], result["away"])


def lifetime_ms(timeout_s: float | None) -> int:
    """Return how long entries stay listed, or `FOREVER` without a timeout."""
    return ceil(1000 * timeout_s) if timeout_s else FOREVER


def plan_list_change(
    scope: Scope,
    name: str,
    given: AddressList,
    lifetime: int,
    *,
    replaces: bool,
    except_local: bool,
    force: bool,
    warn: Tell,
    note: Tell = lambda _: None,
    client: str = "",
    entries: Mapping[int, Sequence[Range]] | None = None,
    by: str = "",
    why: str = "",
) -> ListPlan:
    """Check the addition, replacement or removal of entries. Raises HafwError.

    `lifetime` is the result of `lifetime_ms`, or `DELETED`. With `force`, the entries of `blocked`
    may cut off the site, its ssh clients and the `client` of the HTTP API. `entries` has the
    ranges of `given` as they were written, where these overlap or touch.
    `by` and `why` are recorded with new entries.
    """
    paths = local_gateway(scope)
    before = read_lists(PolicyStore(paths)) if lifetime == DELETED else {}
    in_use, sources = ask_live_sets(paths)
    if name in sources:
        raise RefusedError(
            f"{name} gets its entries from {sources[name]['source']}; to fetch them now: hafwctl "
            f"set refresh {name}. For entries of your own, use a second list with live: true"
        )
    sets = sets_of_list(name, sets_by_list([*in_use, *before]))
    is_block_list = set(sets.values()) <= set(BLOCKED.values())
    if given.macs and MAC not in sets:
        raise RefusedError(f"{name} takes no MAC: {'blocked does' if is_block_list else _NO_MAC}")
    for family in (family for family in (4, 6) if given.of(family) and family not in sets):
        raise RefusedError(f"{name} takes no IPv{family}: blocked{family} does")
    if except_local:
        given = _except_local(scope, given, warn, note)
    if not force and lifetime != DELETED and is_block_list:
        _refuse_cutting_off(scope, given, None if replaces else paths, warn)
    now = ClusterClock(PolicyStore(paths)).now_ms()
    until = lifetime if lifetime in (DELETED, FOREVER) else now + lifetime
    wanted: Lists = {}
    given_families = [family for family in sets if given.of(family)]
    for family in (family for family in sets if given.of(family) or replaces):
        spans = wanted[sets[family]] = spans_of(given.of(family), family, (now, until))
        if until != DELETED and (
            own := within(never_blocked(scope.config(), sets[family]), spans)
        ):
            warn(f"the nodes' own addresses are not blocked: {first_few(span_texts(own, family))}")
    if until == DELETED and MAC in sets and not _EVERYTHING.without(given).count:
        wanted[sets[MAC]] = spans_of([(0, (1 << MAC) - 1)], MAC, (now, DELETED))
    if until == DELETED:
        written = entries or {family: given.of(family) for family in given_families}
        fixed = _fixed_entries(paths, scope.config(), name, is_block_list=is_block_list)
        for family in given_families:
            stored = before.get(sets[family], [])
            _check_fixed_entries(fixed, stored, written[family], family, now, warn)
            if family != MAC:
                wanted[sets[family]] = _removals(stored, written[family], family, now, warn, note)
    elif not replaces:
        present = read_lists(PolicyStore(paths)) if _has_networks(given) else {}
        for set_name in (sets[family] for family in given_families if family != MAC):
            wanted[set_name] = keeping_inner(present.get(set_name, []), wanted[set_name], now)
    if replaces:
        wanted = _replacement_changes(read_lists(PolicyStore(paths)), wanted, until, now, warn)
    of_list = BUILT_IN if is_block_list else name
    stored_lists = before or read_lists(PolicyStore(paths))
    if (is_block_list or MAC in sets) and until != DELETED:
        spared = partial(_spared_addresses, scope, client) if is_block_list and not force else None
        listed = Listed(stored_lists, of_list, now)
        hosts = hosts_to_block(scope, listed, given, spared, warn, force=force)
        for address, mac in hosts.items():
            note(f"{address} is the host {mac_text(mac)}, which this blocks in IPv4 and IPv6")
        wanted |= host_changes(stored_lists, of_list, hosts, wanted, now)
    if until == DELETED or replaces:
        wanted = with_hosts_lifted(stored_lists, of_list, wanted, now, note)
    count = given.count
    if until == DELETED and not any(
        within(active_spans(before.get(set_name, []), now), spans)
        for set_name, spans in wanted.items()
    ):
        count = 0
        warn(
            f"nothing was removed: these addresses are not among the entries added to {name}. "
            "This command does not remove entries that were added with nft"
        )
    author = f"{by}@{paths.node}" if by else ""
    wanted |= record_changes(stored_lists, wanted, author, why, now)
    return ListPlan(paths, name, count, wanted, now)


def _has_networks(addresses: AddressList) -> bool:
    """Return True if any entry has several IP addresses."""
    return any(first != last for first, last in (*addresses.ipv4, *addresses.ipv6))


def _removals(
    stored: list[Span], named: Sequence[Range], family: int, now: int, warn: Tell, note: Tell
) -> list[Span]:
    """Return the change that removes the named entries, and tell what becomes of those inside."""
    ranges: list[Range] = []
    emptied = []
    for ends in named:
        [span] = spans_of([ends], family, (now, DELETED))
        inner = inner_entries(stored, span, now)
        if inner is None:
            emptied += active_spans(within(stored, [span]), now)
        ranges += map(range_of, without([span], inner or []))
    removals = spans_of(merge_ranges(ranges), family, (now, DELETED))
    whole = spans_of(merge_ranges(list(named)), family, (now, DELETED))
    inside = active_spans(within(stored, whole), now)
    if staying := [span for span in inside if not within(removals, [span])]:
        texts = first_few(span_texts(staying, family))
        warn(f"these entries were added separately, and stay until you name them: {texts}")
    if emptied:
        note(f"this removes all entries within: {first_few(span_texts(emptied, family))}")
    return removals


def _fixed_entries(
    paths: NodePaths, cluster: ClusterConfig, name: str, *, is_block_list: bool
) -> AddressList:
    """Return the entries that the policy in force gives a list. Raises ConfigError."""
    from hafw.policy.compiler.declared_block_list import declared_blocked  # Slow to import.
    from hafw.policy.loader.admission import policy_in_force

    if (in_force := policy_in_force(paths, cluster)) is None:
        return AddressList()
    policy, cluster = in_force
    if is_block_list:
        return declared_blocked(policy, cluster)
    return policy.addresses.get(name, AddressList())


def _check_fixed_entries(
    fixed: AddressList, stored: list[Span], named: Sequence[Range], family: int, now: int,
    warn: Tell,
) -> None:  # fmt: skip
    """Raise RefusedError if a named entry would stay in effect, because policy.yaml has it.

    Fixed entries inside a network that was added or is emptied only get a warning.
    """
    fixed_spans = spans_of(merge_ranges(list(fixed.of(family))), family, (now, FOREVER))
    refused = []
    staying = []
    for ends in named if fixed_spans else ():
        [span] = spans_of([ends], family, (now, FOREVER))
        if found := within(fixed_spans, [span]):
            is_added = is_everything(span) or bool(active_spans(within(stored, [span]), now))
            if is_added and found != [span]:
                staying += found
            else:
                refused += found
    if refused:
        raise RefusedError(
            f"policy.yaml lists {first_few(span_texts(refused, family))}: remove that there, and "
            "run hafwctl config apply (nothing was changed)"
        )
    if staying:
        warn(f"these entries of policy.yaml stay: {first_few(span_texts(staying, family))}")


def _spared_addresses(scope: Scope, client: str) -> list[OwnNetwork]:
    """Return the networks of `must_stay_reachable`, and the client of the HTTP API."""
    found = must_stay_reachable(scope, lambda _: None)
    with suppress(ValueError):
        found.append(own_host(ip_address(client), "this client"))
    return found


def _except_local(scope: Scope, given: AddressList, warn: Tell, note: Tell) -> AddressList:
    """Remove the networks that must stay reachable, and the unspecified addresses."""
    own = [local.network for local in must_stay_reachable(scope, warn)]
    kept = given.without(list_of([*own, *UNSPECIFIED]))
    if left_out := given.without(kept).texts():
        if not kept.count:
            raise RefusedError(
                f"--except-local leaves out all entries: {first_few(left_out)}. To list local "
                "hosts, run the command without it (nothing was changed)"
            )
        note(f"left out as local: {first_few(left_out)}")
    return kept


def _refuse_cutting_off(
    scope: Scope, given: AddressList, adds_to: NodePaths | None, warn: Tell
) -> None:
    """Refuse entries for `blocked` that would cut off the site or its operator.

    `adds_to` is the gateway whose current entries stay and are counted with the new ones.
    """
    stored = read_lists(PolicyStore(adds_to)) if adds_to else {}
    now = ClusterClock(PolicyStore(adds_to)).now_ms() if adds_to else 0
    ipv4, ipv6 = (
        tuple(map(range_of, active_spans(stored.get(BLOCKED[f], []), now))) for f in (4, 6)
    )
    if lost := cut_off(must_stay_reachable(scope, warn), given, AddressList(ipv4, ipv6)):
        raise RefusedError(
            f"that would block {first_few(lost)}. To load the entries without the cluster's own "
            "networks, add --except-local; if that is intended, add --yes (nothing was changed)"
        )
    if family := too_wide(given):
        raise RefusedError(
            f"that blocks a large part of all IPv{family} addresses, perhaps yours; if that is "
            "intended, add --yes (nothing was changed)"
        )


def _replacement_changes(stored: Lists, wanted: Lists, until: int, now: int, warn: Tell) -> Lists:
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


def ask_live_sets(paths: NodePaths) -> tuple[list[str], dict[str, dict[str, Any]]]:
    """Ask hafwd for the names of the live nftables sets, and for the refreshed lists' facts."""
    result = ask_gateway(paths, api.LiveSets(), "hafwctl status")
    return list(result["sets"]), result.get("sources", {})


def sets_of_list(name: str, known: dict[str, Sets]) -> Sets:
    """Return the nftables sets of a live list. Raises RefusedError if the list is unknown."""
    known = {"blocked": BLOCKED} | known
    if name not in known:
        raise RefusedError(
            f"there is no live list {name}; the lists are {', '.join(known)}. To create one, add "
            f"this to policy.yaml: addresses: {{{name}: {{live: true}}}}"
        )
    return known[name]


def must_stay_reachable(scope: Scope, warn: Tell) -> list[OwnNetwork]:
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
    return [
        local
        for local in found
        if not (local.network.version == 6 and local.network.is_link_local)
    ]
