"""The model of policy.yaml, from which the reference page and the JSON Schema are generated.

A policy says what each zone may send where, which addresses are translated, and which conntrack
helpers run. It names segments only; interfaces and VIPs come from cluster.yaml, so one policy fits
every gateway. `hafw.policy.reader` reads it and `hafw.policy.compiler.compile` compiles it.

`policy_problems` checks the policy by itself, and `site_problems` checks it against cluster.yaml.
Both return every problem, each as ``dotted.path: what is wrong``.
"""

from __future__ import annotations

import operator
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Annotated, Literal, Self, TypeVar

from pydantic import AfterValidator, Field, model_validator

from hafw.base.errors import Violation
from hafw.config.fields import CHAIN_PATTERN, Model, Name, raise_problems
from hafw.lists.list_sources import SOURCES_MAX, ListSource
from hafw.policy.schema.addresses import (
    RESERVED_LIST_NAMES,
    AddressEntry,
    AddressList,
    NamedAddresses,
    flattened,
    parse_mac,
)
from hafw.policy.schema.conditions import (
    Comment,
    Conditions,
    Names,
    OnlyServices,
    Ports,
    Segments,
    SyncClass,
    enabled,
    optional_field,
    unknown_name,
    unknown_zone,
)
from hafw.policy.schema.conditions import Service as Service
from hafw.policy.schema.conditions import families_of as families_of
from hafw.policy.schema.expectations import TESTS_MAX, PolicyTest
from hafw.policy.schema.fields import (
    ANY_TYPE,
    AnyCase,
    Flag,
    Handoff,
    IfGiven,
    LimitIfGiven,
    OneOrMany,
    OrTrue,
    Rate,
    RateLimit,
    ValueIfGiven,
)
from hafw.policy.schema.helpers import HelperName
from hafw.policy.schema.hours import TIMED_RULES_MAX, Days, Hours, TimeZone, times_of
from hafw.policy.schema.macs import mac_place_problems, misplaced_macs
from hafw.policy.schema.marks import (
    Mark,
    Uplinks,
    mark_problems,
    marks_problems,
    marks_site_problems,
)
from hafw.policy.schema.nat import Dnat as Dnat
from hafw.policy.schema.nat import Masquerade as Masquerade
from hafw.policy.schema.nat import Nat as Nat
from hafw.policy.schema.nat import Netmap, nat_problems, nat_site_problems
from hafw.policy.schema.nat import Redirect as Redirect
from hafw.policy.schema.nat import Snat as Snat
from hafw.policy.schema.nft_text import NftText
from hafw.policy.schema.places import delegated_host_problems, segment_names, unknown_places
from hafw.policy.schema.services import BUILT_IN
from hafw.policy.schema.snippets import Snippets
from hafw.policy.timetable import Times

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig
    from hafw.policy.schema.addresses import Entry


_Forward = TypeVar("_Forward", Dnat, Redirect)
RESERVED_ZONES = ("any", "self")
PLAIN_KEYS = frozenset(
    {"from_", "to", "source", "destination", "services", "action", "comment", "counter"}
    | {"tcp", "udp", "sctp", "disabled"}
)
"""The keys of a simple rule. Scripts generate tens of thousands of these, so they get a fast
path.
"""


def policy_problems(policy: Policy) -> list[Violation]:
    """Return all contradictions and unknown names within a policy."""
    return [
        *_zone_problems(policy),
        *_list_problems(policy),
        *_rule_problems(policy),
        *_snat_and_mark_problems(policy),
        *(list(_forward_problems(policy)) or nat_problems(policy)),
        *marks_problems(policy),
        *_hint_problems(policy),
        *_inspect_problems(policy),
        *_test_problems(policy),
        *_hour_problems(policy),
    ]


def site_problems(policy: Policy, cluster: ClusterConfig) -> list[Violation]:
    """Return the errors where a policy names segments, devices or VIPs that contradict
    cluster.yaml.
    """
    return [
        *_segment_problems(policy, cluster),
        *_unzoned_problems(policy, cluster),
        *delegated_host_problems(policy.addresses, cluster),
        *mac_place_problems(policy, cluster),
        *nat_site_problems(policy, cluster),
        *marks_site_problems(policy, cluster),
    ]


def _zone_problems(policy: Policy) -> Iterator[Violation]:
    """Yield errors for zones that have a reserved name or share a segment."""
    seen: dict[str, str] = {}
    for name, segments in policy.zones.items():
        if name in RESERVED_ZONES:
            yield Violation(f"zones.{name}", f"{name} is built in and cannot be declared")
        for segment in segments:
            if segment in seen:
                yield Violation(
                    f"zones.{name}", f"segment {segment} is already in zone {seen[segment]}"
                )
            seen.setdefault(segment, name)


def _list_problems(policy: Policy) -> Iterator[Violation]:
    """Yield errors for address lists that have a reserved name, or are used but not declared."""
    for name in policy.addresses:
        if name in RESERVED_LIST_NAMES:
            yield Violation(f"addresses.{name}", "this name is reserved; choose another")
    if len(policy.list_sources) > SOURCES_MAX:
        yield Violation("addresses", f"at most {SOURCES_MAX} lists can have a URL or host names")
    for name in policy.list_sources.keys() & {"blocked", "blocked4", "blocked6"}:
        yield Violation(f"addresses.{name}", "is the name of a built-in list; choose another")
    for path, entries in conditions(policy, disabled_too=True):
        yield from _entry_problems(policy, path, entries)


def _entry_problems(policy: Policy, path: str, entries: Sequence[Entry]) -> Iterator[Violation]:
    """Yield errors for the undeclared lists and the misplaced MACs of an address condition."""
    names = [entry for entry in entries if isinstance(entry, str)]
    for name in names:
        if name not in policy.addresses and not policy.listed(name).macs:
            yield _unknown_list(path, name, policy)
    if names:
        yield from misplaced_macs(policy, path, names)


def _unknown_list(path: str, name: str, policy: Policy) -> Violation:
    """Return the error text for a reference to an undeclared address list."""
    if policy.addresses:
        return unknown_name(path, "list under addresses", name, list(policy.addresses))
    return Violation(path, f"{name} is neither an address or network nor a list under addresses")


def conditions(policy: Policy, *, disabled_too: bool = False) -> Iterator[tuple[str, list[Entry]]]:
    """Yield the dotted path and entries of every address condition in the policy."""
    yield "ssh_from", policy.ssh_from
    for path, items in policy.sections:
        for number, item in enumerate(items) if disabled_too else enabled(items):
            for key in ("source", "destination", "except_source", "except_destination"):
                if entries := getattr(item, key, None):
                    yield f"{path}.{number}.{key}", entries


def _rule_problems(policy: Policy) -> Iterator[Violation]:
    """Yield the errors in the `rules` and `notrack` sections."""
    zones = [*policy.zones, *RESERVED_ZONES]
    services = BUILT_IN.keys() | policy.services.keys()
    for number, rule in enumerate(policy.rules):
        path = f"rules.{number}"
        yield from _name_problems(path, rule, policy, zones, services)
        if "self" in rule.from_ and "self" in rule.to:
            yield Violation(f"{path}.to", "from self to self never leaves the node")
        if not rule.model_fields_set <= PLAIN_KEYS:
            yield from _zone_exception_problems(path, rule, policy)
            yield from _accept_key_problems(path, rule)
            yield from _sync_problems(path, rule)
            yield from mark_problems(path, rule.mark, policy)
            yield from _ask_problems(f"{path}.ask", rule, policy)
    for number, item in enumerate(policy.notrack):
        path = f"notrack.{number}"
        yield from _name_problems(path, item, policy, [*policy.zones, "any"], services)
        if {"icmp", "icmpv6"} & _protocols(policy, services.intersection(item.services or ())):
            yield (
                Violation(
                    f"{path}.services",
                    "replies to an ICMP type cannot be matched without tracking; "
                    "use a rule instead",
                )
            )


def _test_problems(policy: Policy) -> Iterator[Violation]:
    """Yield errors for the unknown zones, services and address lists of `tests`."""
    zones = [*policy.zones, *RESERVED_ZONES]
    services = sorted(BUILT_IN.keys() | policy.services.keys())
    for number, test in enumerate(policy.tests):
        path = f"tests.{number}"
        if "self" in (test.from_ or ()):
            yield Violation(f"{path}.from", "the gateway's own packets cannot be tested")
        for key, kind, names, known in (
            ("from", "zone", test.from_, zones),
            ("to", "zone", test.to, zones),
            ("services", "service", test.services, services),
        ):
            for name in names or ():
                if name not in known and kind == "zone":
                    yield unknown_zone(f"{path}.{key}", name, policy.zones, known)
                elif name not in known:
                    yield unknown_name(f"{path}.{key}", kind, name, known)
        for key in ("source", "destination", "except_source", "except_destination"):
            yield from _entry_problems(policy, f"{path}.{key}", getattr(test, key) or ())


def _hour_problems(policy: Policy) -> Iterator[Violation]:
    """Yield errors if rules or tests have hours without a time zone, or too many rules do."""
    if len(policy.timed_rules) > TIMED_RULES_MAX:
        yield Violation("rules", f"at most {TIMED_RULES_MAX} rules can have `hours` or `days`")
    if policy.time_zone:
        return
    sections: dict[str, Sequence[Rule | PolicyTest]] = {
        "rules": policy.rules,
        "tests": policy.tests,
    }
    for section, items in sections.items():
        for number, item in enumerate(items):
            if item.hours or item.days:
                yield Violation(
                    f"{section}.{number}.{'hours' if item.hours else 'days'}",
                    "needs a time zone; add a line such as `time_zone: Europe/Berlin` at the top "
                    "of the file",
                )
                return


def _snat_and_mark_problems(policy: Policy) -> Iterator[Violation]:
    """Yield errors in the zones and services of source NAT rules and `marks` entries."""
    services = BUILT_IN.keys() | policy.services.keys()
    for path, rule in policy.nat.written("snat", "masquerade"):
        for key, names in (("from", rule.from_), ("to", rule.to)):
            if "self" in names:
                yield Violation(f"{path}.{key}", "the node's own packets are not translated")
        yield from _name_problems(path, rule, policy, [*policy.zones, *RESERVED_ZONES], services)
    for number, item in enumerate(policy.marks):
        yield from _name_problems(
            f"marks.{number}", item, policy, [*policy.zones, "any"], services
        )


def _forward_problems(policy: Policy) -> Iterator[Violation]:
    """Yield errors in the zones and services of DNAT and redirect rules."""
    zones = [*policy.zones, "any"]
    services = sorted(BUILT_IN.keys() | policy.services.keys())
    for path, rule in policy.nat.written("dnat", "redirect"):
        for name in rule.from_ or ():
            if name not in zones:
                yield unknown_zone(f"{path}.from", name, policy.zones, zones)
        for name in rule.services or ():
            if name not in services:
                yield unknown_name(f"{path}.services", "service", name, services)
            elif {*policy.service(name).icmp, *policy.service(name).icmpv6} - {ANY_TYPE}:
                yield Violation(
                    f"{path}.services",
                    f"{name} has single ICMP types, but NAT takes all of them; write icmp",
                )


def _name_problems(
    path: str,
    rule: Rule | Notrack | Masquerade | Mark,
    policy: Policy,
    zones: list[str],
    services: set[str],
) -> Iterator[Violation]:
    """Yield errors for a rule's unknown zones and services, and for conditions that exclude each
    other.
    """
    for key, names in (("from", rule.from_), ("to", getattr(rule, "to", ()))):
        for name in names:
            if name not in zones:
                yield unknown_zone(f"{path}.{key}", name, policy.zones, zones)
    for key in ("services", "except_services"):
        for name in getattr(rule, key, None) or ():
            if name not in services:
                yield unknown_name(f"{path}.{key}", "service", name, sorted(services))
    if services.issuperset(rule.services or ()):
        if not _possible_families(policy, rule):
            yield Violation(
                path, "source, destination and services have no address family in common"
            )
        if rule.source_ports and _protocols(policy, rule.services or ()) - {"tcp", "udp", "sctp"}:
            yield Violation(
                f"{path}.source_ports", "some of the services have no ports; give them a rule"
            )


def _remaining_zones(policy: Policy, zones: list[str], excepted: list[str] | None) -> list[str]:
    """Return `zones` without the excepted ones. If there are any, `any` is spelled out."""
    if not excepted:
        return zones
    named = {*zones, *policy.zones} if "any" in zones else set(zones)
    return sorted(named - {"any", *excepted})


def _zone_exception_problems(path: str, rule: Rule, policy: Policy) -> Iterator[Violation]:
    """Yield errors if `except_from` or `except_to` names an undeclared zone, or leaves none."""
    for key, zones, excepted in (
        ("except_from", rule.from_, rule.except_from),
        ("except_to", rule.to, rule.except_to),
    ):
        for name in excepted or ():
            if name in RESERVED_ZONES:
                yield Violation(f"{path}.{key}", f"{name} is built in and cannot be excluded")
            elif name not in policy.zones:
                yield unknown_zone(f"{path}.{key}", name, policy.zones, list(policy.zones))
        if not _remaining_zones(policy, zones, excepted):
            yield Violation(f"{path}.{key}", "leaves no zone, so the rule would match nothing")


def _unzoned_problems(policy: Policy, cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield an error for each zone exception that would also exclude a place without a zone."""
    places = {*segment_names(cluster), *cluster.devices}
    unzoned = sorted(places.difference(*policy.zones.values()))
    if not unzoned:
        return
    for number, rule in enabled(policy.rules):
        if rule.except_from or rule.except_to:
            key = "except_from" if rule.except_from else "except_to"
            yield Violation(
                f"rules.{number}.{key}",
                f"matches the other zones, but {unzoned[0]} is in no zone; add it to one",
            )


def _accept_key_problems(path: str, rule: Rule) -> Iterator[Violation]:
    """Yield errors for keys that need `action: accept`, and for keys that conflict with
    `synproxy`.
    """
    if rule.action != "accept":
        for key in ("limit_per_source", "connections_per_source"):
            if getattr(rule, key):
                yield Violation(
                    f"{path}.{key}", "only a rule that accepts has one; the rest is dropped"
                )
        for key in ("helper", "synproxy"):
            if getattr(rule, key):
                yield Violation(f"{path}.{key}", "only a rule that accepts has one")
    if rule.synproxy:
        if "self" in (*rule.from_, *rule.to):
            yield Violation(
                f"{path}.synproxy", "is for forwarded flows; the node itself has SYN cookies"
            )
        for key in ("owner", "handoff", "ask", "helper", "connections_per_source", "sync"):
            if getattr(rule, key) not in (None, "always"):
                yield Violation(
                    f"{path}.{key}", "cannot be combined with synproxy; remove one of the keys"
                )


def _sync_problems(path: str, rule: Rule) -> Iterator[Violation]:
    """Yield an error if a rule has `sync` but accepts no forwarded flows."""
    if rule.sync == "always":
        return
    if rule.action != "accept":
        yield Violation(f"{path}.sync", "a rule that does not accept leaves nothing to replicate")
    elif set(rule.from_) == {"self"} or set(rule.to) == {"self"}:
        yield Violation(f"{path}.sync", "flows of the node itself are never replicated")


def _ask_problems(path: str, rule: Rule, policy: Policy) -> Iterator[Violation]:
    """Yield errors if a rule's `ask` names an unknown classifier or is not allowed on that
    rule.
    """
    if rule.ask is None:
        return
    if not policy.classifiers:
        yield Violation(path, f"no classifier is named {rule.ask}; declare it under classifiers")
    elif rule.ask not in policy.classifiers:
        yield unknown_name(path, "classifier", rule.ask, list(policy.classifiers))
    if rule.action != "accept":
        yield (
            Violation(
                path,
                "only a rule that accepts can use a classifier; the classifier may still drop",
            )
        )
    if "self" in (*rule.from_, *rule.to):
        yield Violation(
            path, "only forwarded packets can be classified; give self a rule of its own"
        )


def _hint_problems(policy: Policy) -> Iterator[Violation]:
    """Yield errors for `owner` and `handoff` on rules whose flows cannot be handed off."""
    for path, rule in _with_hints(enumerate(policy.rules), enumerate(policy.nat.dnat)):
        key = f"{path}.{'owner' if rule.owner else 'handoff'}"
        if isinstance(rule, Rule) and rule.action != "accept":
            yield Violation(key, "a rule that does not accept leaves nothing to hand off")
        elif isinstance(rule, Rule) and {"self"} in (set(rule.from_), set(rule.to)):
            yield Violation(key, "flows of the node itself are never handed off")
        elif rule.sync != "always":
            yield Violation(
                key, f"a flow with sync: {rule.sync} cannot have one; remove one of the keys"
            )


def _inspect_problems(policy: Policy) -> Iterator[Violation]:
    """Yield errors for `inspect` on rules whose flows cannot be inspected."""
    rules = ((f"rules.{n}", rule) for n, rule in enumerate(policy.rules) if rule.inspect)
    for path, rule in (*rules, *policy.nat.written("dnat")):
        if not rule.inspect:
            continue
        if isinstance(rule, Rule) and rule.action != "accept":
            yield Violation(f"{path}.inspect", "only a rule that accepts leaves flows to inspect")
        if isinstance(rule, Rule) and "self" in (*rule.from_, *rule.to):
            yield Violation(
                f"{path}.inspect",
                "only forwarded flows are inspected; give self a rule of its own",
            )
        for key in ("owner", "handoff", "synproxy", "sync"):
            if getattr(rule, key, None) not in (None, False, "always"):
                yield Violation(
                    f"{path}.{key}", "cannot be combined with inspect; remove one of the keys"
                )


def _with_hints(
    rules: Iterable[tuple[int, Rule]], dnats: Iterable[tuple[int, Dnat]]
) -> list[tuple[str, Rule | Dnat]]:
    """Return those of the numbered rules that have `owner` or `handoff`, with their paths."""
    return [
        *((f"rules.{n}", r) for n, r in rules if r.owner or r.handoff),
        *((f"nat.dnat.{n}", r) for n, r in dnats if r.owner or r.handoff),
    ]


def _possible_families(policy: Policy, rule: Conditions) -> set[int]:
    """Return the IP versions that a rule's source, destination and services have in common."""
    return (
        families_of(rule.source) & families_of(rule.destination) & service_families(policy, rule)
    )


def service_families(policy: Policy, rule: Conditions) -> set[int]:
    """Return the IP versions that a rule's services can match."""
    if rule.services is None or rule.tcp or rule.udp or rule.sctp:
        return {4, 6}
    given = _protocols(policy, rule.services)
    if given - {"icmp", "icmpv6"}:
        return {4, 6}
    return {4 if name == "icmp" else 6 for name in given}


def _protocols(policy: Policy, services: Iterable[str]) -> set[str]:
    """Return the IP protocols that the named services use."""
    found: set[str] = set()
    for name in services:
        own = policy.services.get(name)
        found.update(own.given if own else BUILT_IN[name])
        if "protocols" in found:
            found.remove("protocols")
            found.update(map(str, own.protocols if own else BUILT_IN[name]["protocols"]))
    return found


def _segment_problems(policy: Policy, cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors for segments and devices in zones and DNAT rules that cluster.yaml lacks."""
    for zone, segments in policy.zones.items():
        yield from unknown_places(f"zones.{zone}", segments, cluster)
    for path, item in policy.nat.destinations:
        if not item.from_:
            yield from unknown_places(f"{path}.on", item.on, cluster)


class Classifier(Model):
    """A Python function that inspects the first packet of a connection, and accepts or drops the
    connection ([classifiers](classifier.md)).
    """

    file: str = Field(min_length=1, description="The Python file, relative to policy.yaml.")
    function: str = Field("classify", description="The name of the function in that file.")
    fail: Annotated[Literal["drop", "accept"], AnyCase] = Field(
        "drop", description="The verdict for a packet that the classifier does not answer in time."
    )
    timeout_ms: int = Field(
        100, ge=2, le=1000, description="The maximum time that a packet waits."
    )
    queue_packets: int = Field(
        256, ge=1, le=4096, description="The maximum number of waiting packets."
    )
    _code: str = ""

    @property
    def code(self) -> str:
        """The source code that `file` contained when the policy was read."""
        return self._code

    def with_code(self, code: str) -> Self:
        """Return a copy that carries the classifier's source code."""
        copy = self.model_copy()
        copy._code = code
        return copy


class Inspection(Model):
    """The queues of the engine, such as Suricata, that judges the packets of rules with `inspect`
    ([how-to](../operating/inspection.md)).
    """

    # Classifiers have the queues from 32768 on.
    queue: int = Field(0, ge=0, le=32000, description="The number of the first NFQUEUE.")
    queues: int = Field(
        1,
        ge=1,
        le=256,
        description="How many consecutive queues share the packets. All connections of one "
        "protocol between two hosts use the same queue.",
    )
    fail: Annotated[Literal["drop", "accept"], AnyCase] = Field(
        "drop", description="The verdict for a packet while no program reads its queue."
    )
    balance: Flag = Field(
        True,
        description="In a group with `balance`, the engines of all gateways share the "
        "connections. With `false`, the director's engine inspects them all.",
    )


class Log(Model):
    """Settings for logging the first packet of a connection. Write `log: true` to use the defaults
    of all keys.
    """

    prefix: Comment | None = Field(
        None, description="The log prefix; by default `hafw` and the rule's comment or position."
    )
    level: Literal["emerg", "alert", "crit", "err", "warn", "notice", "info", "debug"] | None = (
        Field(None, description="The level in the kernel log; `warn` if omitted.")
    )
    group: int | None = Field(
        None,
        ge=0,
        le=65535,
        description="Log to this NFLOG group (ulogd, `tcpdump -i nflog:2`) instead of the kernel "
        "log.",
    )
    rate: RateLimit = Field(
        Rate(10, "second"),
        description="The maximum rate of log entries, by default 10/second. A burst may be twice "
        "as large.",
    )

    @model_validator(mode="after")
    def _relations(self) -> Self:
        """Refuse `level` together with `group`."""
        if self.level and self.group is not None:
            raise_problems(
                [Violation("level", "an NFLOG group has no levels; remove one of the keys")]
            )
        return self


class Synproxy(Model):
    """The TCP options that SYNPROXY announces on behalf of the servers. Set them to the values
    that `tcpdump -v` shows in a SYN-ACK from the servers. The servers must have TCP timestamps and
    SACK enabled. Write `synproxy: true` to use the defaults of all keys. For IPv6, the network
    card must verify checksums, or the kernel must have the fix a311a8981727 of September 2026.
    """

    mss: int = Field(1440, ge=536, le=65535, description="Maximum segment size.")
    wscale: int = Field(7, ge=0, le=14, description="Window scale.")


class Notrack(Conditions):
    """Traffic that is forwarded without a conntrack entry. Neither the filter rules nor NAT apply
    to it. A packet in the reply direction is accepted if its addresses and ports match, even if no
    client sent a request. The exception is a TCP SYN that opens a connection.
    """

    from_: Names = Field(alias="from", description="Zones of the clients.")
    to: Names = Field(description="Zones of the servers.")
    comment: Comment | None = Field(None, description="Shown in `nft list`.")


class Rule(Conditions):
    """A filter rule for the first packet of a connection. Rules are tried in file order, and the
    first match decides. Later packets of an accepted connection, and related packets, pass
    automatically.
    """

    from_: Names = Field(
        default=["any"],
        alias="from",
        description="Zones the packet comes from. `any` is every segment and device, and `self` "
        "is the gateway itself.",
    )
    to: Names = Field(
        default=["any"],
        description="Zones the packet goes to. `any` is every segment and device, but not the "
        "gateway itself. `self` is the gateway's own addresses and its VIPs. A rule from `any` "
        "to `any` also covers interfaces that cluster.yaml does not declare.",
    )
    except_from: Annotated[Names | None, *IfGiven] = optional_field(
        "Zones to exclude from `from`, in which `any` then means all declared zones."
    )
    except_to: Annotated[Names | None, *IfGiven] = optional_field(
        "Zones to exclude from `to`, in which `any` then means all declared zones."
    )
    except_services: OnlyServices = optional_field("Services to exclude.")
    mark: Annotated[Annotated[int, Field(ge=1, le=65535)] | None, *ValueIfGiven] = optional_field(
        "Match only connections with this mark."
    )
    hours: Annotated[Hours | None, *IfGiven] = optional_field(
        "Match only at these times of day in `time_zone`. Connections "
        "end when the rules no longer accept them."
    )
    days: Annotated[Days | None, *IfGiven] = optional_field(
        "Match only on these days. Hours that pass midnight belong to the day on which they begin."
    )
    limit: Annotated[RateLimit | None, *LimitIfGiven] = optional_field(
        "Match new connections only up to this rate. Connections above the rate continue to "
        "the next rule."
    )
    action: Annotated[Literal["accept", "drop", "reject", "continue"], AnyCase] = Field(
        description="`reject` answers with a TCP reset or an ICMP error, but a packet to a VIP "
        "gets no answer. `continue` applies only the rule's `counter`, `log` and `jump`, and the "
        "packet then goes on to the next rule."
    )
    jump: Annotated[Annotated[str, Field(pattern=CHAIN_PATTERN)] | None, *ValueIfGiven] = (
        optional_field(
            "A chain of an [nft file](nft.md) to evaluate first. `action` applies if the chain "
            "gives no verdict."
        )
    )
    log: Annotated[Log | bool, OrTrue(Log)] = Field(
        False, description="Log the first packet of each matching connection."
    )
    counter: Flag = Field(True, description="Count packets and bytes.")
    sync: SyncClass = Field(
        "always",
        description="When accepted connections are replicated: `always`, `never`, or `delayed` "
        "until they are older than `sync.delay_s` in cluster.yaml.",
    )
    comment: Comment | None = Field(None, description="Shown in `nft list` and in error messages.")
    limit_per_source: Annotated[RateLimit | None, *LimitIfGiven] = Field(
        None,
        description="With `action: accept`: the maximum rate of new connections per source "
        "address (per /64 for IPv6). The excess is dropped.",
        exclude_if=operator.not_,
    )
    owner: Annotated[Name | None, *ValueIfGiven] = Field(
        None,
        description="In a balanced group, the gateway that forwards these connections. `director` "
        "keeps them on the ACTIVE gateway. If you name a gateway, the connections are "
        "handed off to it at once.",
        exclude_if=operator.not_,
    )
    handoff: Annotated[Handoff | None, *ValueIfGiven] = Field(
        None,
        description="In a balanced group, when the director hands these connections off to "
        "another gateway. `{after: 10}` means after 10 packets. This key overrides the group's "
        "`handoff_packets`. Packet counts are rounded up to 1, 2, 5, 10, 20, 50 and so on, up to "
        "a billion.",
        exclude_if=operator.not_,
    )
    ask: Annotated[Name | None, *ValueIfGiven] = Field(
        None,
        description="With `action: accept`: the entry of `classifiers` that makes the final "
        "decision about each connection.",
        exclude_if=operator.not_,
    )
    inspect: Flag = optional_field(
        "With `action: accept`: send all packets of these connections to the "
        "[inspection engine](../operating/inspection.md).",
        default=False,
    )
    connections_per_source: Annotated[
        Annotated[int, Field(ge=1, le=65535)] | None, *LimitIfGiven
    ] = optional_field(
        "With `action: accept`: the maximum number of open connections per source address "
        "(per /64 for IPv6). The excess is dropped. Changing the rule or moving the group "
        "resets the count."
    )
    helper: Annotated[HelperName | None, *ValueIfGiven] = optional_field(
        "With `action: accept`: the conntrack helper for these connections."
    )
    synproxy: Annotated[Synproxy | bool, OrTrue(Synproxy)] = optional_field(
        "With `action: accept`: the gateway completes the TCP handshake first, so that a SYN "
        "flood reaches neither the servers nor the conntrack table. It works only for forwarded "
        "TCP without `dnat`.",
        default=False,
    )
    nft: Snippets = Field(
        default_factory=list,
        description="Further conditions, in [nft syntax](nft.md) or as JSON `match` and `limit` "
        "statements (see libnftables-json(5)).",
    )

    @property
    def times(self) -> Times:
        """The times of the week at which the rule applies."""
        return times_of(self.hours, self.days)

    @property
    def further_conditions(self) -> tuple[object, ...]:
        """The values of the keys that match by something other than zone, address and service."""
        return self.source_ports, self.mark, self.limit, self.nft, self.hours, self.days

    @property
    def is_conditional(self) -> bool:
        """True if the rule has one of the `further_conditions`."""
        return any(self.further_conditions)

    @property
    def is_conditional_beyond_hours(self) -> bool:
        """True if the rule has one of the `further_conditions` that is not a time."""
        return bool(self.source_ports or self.mark or self.limit or self.nft)

    @property
    def is_narrowed(self) -> bool:
        """True if the rule does not decide about all traffic that its zones, addresses and
        services match.
        """
        excepted = self.except_source or self.except_destination or self.except_services
        return bool(excepted or self.jump) or self.is_conditional or self.action == "continue"


class Policy(Model):
    """The whole policy file, which is the same on all gateways. Traffic that no rule accepts is
    dropped.
    """

    zones: dict[Name, Segments] = Field(
        min_length=1,
        description="The zones, each a named set of segments and devices. The zones `any` (all "
        "segments and devices) and `self` (the gateway) are built in.",
    )
    services: dict[Name, Service] = Field(
        default={}, description="Additional services; they can override the built-in ones."
    )
    addresses: dict[Name, NamedAddresses] = Field(
        default={},
        description="Named lists of addresses, networks, ranges, MACs and host names, which you "
        "can use in place of addresses. An empty list matches nothing.",
        exclude_if=operator.not_,
    )
    rules: list[Rule] = Field(
        default=[],
        max_length=200_000,
        description="Filter rules, in order. Traffic that no rule accepts is dropped.",
    )
    time_zone: Annotated[TimeZone | None, *ValueIfGiven] = optional_field(
        "The time zone of all `hours` and `days`, such as `Europe/Berlin` or `UTC`. It is "
        "required with those keys. The machines' own time zones do not matter."
    )
    log_refused: Annotated[Log | bool, OrTrue(Log)] = optional_field(
        "Log the first packet of each connection that no rule accepts. This covers both forwarded "
        "traffic and traffic to the gateway itself. The key takes the same values as a rule's "
        "`log`.",
        default=False,
    )
    notrack: list[Notrack] = optional_field(
        "Traffic that is forwarded without connection tracking.", []
    )
    nft: Annotated[list[str], *OneOrMany] = optional_field(
        "Files in [nft syntax](nft.md), relative to policy.yaml.", []
    )
    clamp_mss: Flag = Field(
        False,
        description="Clamp the MSS of forwarded TCP connections to the route's MTU. If the key "
        "is left out, the connections through tunnels, other `devices`, PPPoE and DHCP lines are "
        "clamped. `true` clamps all connections, and `false` none.",
        exclude_if=operator.not_,
    )
    nat: Nat = Field(Nat(), description="Sources and destinations to translate.")
    uplinks: Uplinks = optional_field(
        "Connections to the Internet. The entries of `marks` choose an uplink for each "
        "connection.",
        {},
    )
    marks: list[Mark] = optional_field(
        "Entries that set the mark and uplink of connections, in order.", []
    )
    helpers: dict[HelperName, Ports] = Field(
        default={}, description="Conntrack helpers and the destination ports they are assigned to."
    )
    ssh_from: Annotated[list[AddressEntry], *OneOrMany, AfterValidator(flattened)] = Field(
        default=[],
        description="Sources that may reach ssh (TCP port 22) at the node's own addresses on "
        "every interface, whatever the rules say.",
    )
    classifiers: dict[Name, Classifier] = Field(
        default={},
        max_length=16,
        description="Python functions that decide about new connections. A rule names one with "
        "its `ask` key.",
        exclude_if=operator.not_,
    )
    inspection: Inspection = Field(
        Inspection(),
        description="How rules with `inspect` pass packets to the inspection engine, such as "
        "Suricata.",
        exclude_if=lambda engine: engine.model_dump() == Inspection().model_dump(),
    )
    tests: list[PolicyTest] = Field(
        default=[],
        max_length=TESTS_MAX,
        description="What the policy must accept and refuse. `check` and `apply` refuse a policy "
        "whose tests fail.",
        exclude_if=operator.not_,
    )

    _nft_text: NftText = NftText()

    @property
    def nft_text(self) -> NftText:
        """The contents of the files under `nft` when the policy was read."""
        return self._nft_text

    def with_nft_text(self, text: NftText) -> Self:
        """Return a copy that carries the contents of the nft files."""
        copy = self.model_copy()
        copy._nft_text = text
        return copy

    def service(self, name: str) -> Service:
        """Return a declared or built-in service, or a range of `Conditions.all_services`."""
        protocol, _, ports = name.partition("/")
        return self.services.get(name) or Service.model_validate(
            {protocol: ports} if ports else BUILT_IN[name]
        )

    def listed(self, name: str) -> AddressList:
        """Return a declared list, or the list of the one MAC that `name` spells.

        The result is empty for any other name.
        """
        if name in self.addresses:
            return self.addresses[name]
        with suppress(ValueError):
            if mac := parse_mac(name):
                return AddressList(macs=((mac, mac),))
        return AddressList()

    def macs_in(self, entries: Iterable[Entry] | None) -> set[int]:
        """Return the MACs that an address condition names, directly or in a list."""
        names = (entry for entry in entries or () if isinstance(entry, str))
        return {mac for name in names for mac, _ in self.listed(name).macs}

    @property
    def sections(self) -> list[tuple[str, Sequence[Conditions | Dnat | Redirect | Netmap]]]:
        """The lists of rules, NAT rules and marks, each with its dotted path."""
        return [
            ("rules", self.rules),
            ("notrack", self.notrack),
            *((f"nat.{key}", items) for key, items in self.nat),
            ("marks", self.marks),
        ]

    @property
    def enabled_rules(self) -> list[Rule]:
        """The filter rules that are not disabled. For their numbers, use `enabled`."""
        return [rule for rule in self.rules if not rule.disabled]

    @property
    def timed_rules(self) -> list[Rule]:
        """The enabled filter rules that have `hours` or `days`."""
        return [rule for rule in self.rules if (rule.hours or rule.days) and not rule.disabled]

    @property
    def live_lists(self) -> list[str]:
        """The names of the address lists that get entries at run time."""
        return [name for name, addresses in self.addresses.items() if addresses.live]

    @property
    def list_sources(self) -> dict[str, ListSource]:
        """The source of each live list that hafwd refreshes, by the name of the list."""
        return {
            name: addresses.source
            for name, addresses in self.addresses.items()
            if addresses.source
        }

    @property
    def asked(self) -> dict[str, Classifier]:
        """The classifiers that at least one enabled rule uses with `ask`, by name."""
        return {rule.ask: self.classifiers[rule.ask] for rule in self.enabled_rules if rule.ask}

    @property
    def inspects(self) -> bool:
        """True if an enabled rule or DNAT rule has `inspect`."""
        rules: list[Rule | Dnat] = [*self.rules, *self.nat.dnat]
        return any(rule.inspect and not rule.disabled for rule in rules)

    @property
    def wishing(self) -> list[tuple[str, Rule | Dnat]]:
        """The enabled rules and DNAT rules that have `owner` or `handoff`, with their paths."""
        return _with_hints(enabled(self.rules), enabled(self.nat.dnat))

    @model_validator(mode="after")
    def _relations(self) -> Self:
        """Resolve the port forwards, and refuse a policy whose parts contradict each other."""
        self._resolve_forwards(self.nat.dnat)
        self._resolve_forwards(self.nat.redirect)
        raise_problems(policy_problems(self))
        return self

    def _resolve_forwards(self, rules: list[_Forward]) -> None:
        """Give port forwards the `on` and `traffic` that compiler and lints read."""
        for number, rule in enumerate(rules):
            if rule.from_ and not rule.on:
                zones = self.zones if "any" in rule.from_ else rule.from_
                places = [place for zone in zones for place in self.zones.get(zone, ())]
                rule = rule.model_copy(update={"on": list(dict.fromkeys(places))})
                rule.model_fields_set.discard("on")
            if rule.has_services:
                known = (n for n in rule.services or () if n in self.services or n in BUILT_IN)
                rule = rule.with_services([self.service(name) for name in known])
            rules[number] = rule

    def with_zones_in_on(self, places: Collection[str]) -> Self:
        """Return the policy with each zone in an `on` replaced by its members.

        A name among `places` or in a zone is a segment, device or provider, whatever else it is.
        """
        zones = self.zones.keys() - {*places, *chain(*self.zones.values())}
        changed = {}
        for key in ("dnat", "redirect", "netmap", "nptv6"):
            rules = list(getattr(self.nat, key))
            for number, rule in enumerate(rules):
                if not zones.isdisjoint(rule.on):
                    members = (self.zones[name] if name in zones else [name] for name in rule.on)
                    on = list(dict.fromkeys(chain(*members)))
                    rules[number] = rule.model_copy(update={"on": on})
                    changed[key] = rules
        return self.model_copy(update={"nat": self.nat.model_copy(update=changed)})

    @model_validator(mode="after")
    def _resolve_zone_exceptions(self) -> Self:
        """Remove excepted zones from `from` and `to`, the keys that compiler and lints read."""
        for number, rule in enumerate(self.rules):
            if rule.except_from or rule.except_to:
                zones = {
                    "from_": _remaining_zones(self, rule.from_, rule.except_from),
                    "to": _remaining_zones(self, rule.to, rule.except_to),
                }
                self.rules[number] = rule.model_copy(update=zones)
        return self
