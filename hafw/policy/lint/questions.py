"""The checks that are questions to the model (`hafw.policy.model`). Shell.

Only `check` and an apply ask them, so a boot needs neither the model nor its library.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import product

from hafw.base.errors import HafwError
from hafw.base.human import first_few
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.lint.asking import Asked, Finding, Leak, rule_number
from hafw.policy.lint.bypassed_hosts import OTHER_FAMILY, size
from hafw.policy.lint.excerpt import excerpt_models
from hafw.policy.lint.exposed_services import exposed_management_ports, open_resolvers
from hafw.policy.lint.gap import Gap, refuses
from hafw.policy.lint.open_forwards import diverted_services, missed_port_forwards
from hafw.policy.lint.partial_refusals import bypassed_hosts, missed_families, missed_interfaces
from hafw.policy.lint.refusals import Refusals
from hafw.policy.lint.relevance import relevant_policy
from hafw.policy.model.gateway import Deciders, GatewayModel, gateway_models
from hafw.policy.model.named import Named
from hafw.policy.model.space import OverBudgetError, Packets, within_budget
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.fields import TargetAddress
from hafw.policy.schema.model import Policy, Rule
from hafw.policy.testing.examples import example_fates
from hafw.policy.testing.ranges import FAMILIES, Ranges, address_of, common, of_values, without
from hafw.policy.testing.samples import Sample
from hafw.policy.testing.traffic import SiteTraffic

EXAMPLES_MAX = 100
"""So many packets are sent through a sandbox. No command shows as many findings."""

_Check = Callable[[Asked], Iterable[Finding]]
_FOR_ANY_SIZE: tuple[_Check, ...] = (
    missed_port_forwards,
    diverted_services,
    missed_families,
    bypassed_hosts,
    missed_interfaces,
    exposed_management_ports,
    open_resolvers,
)
"""The checks that also make sense for an excerpt of a policy."""


def model_findings(
    policy: Policy, traffic: SiteTraffic, known: Sequence[str | Gap], *, asks_kernel: bool
) -> list[str | Gap]:
    """Return the gaps and warnings that the model shows, and a warning if it is too large.

    What the quick checks have found, `known`, is not said again in other words.
    """
    cluster = traffic.cluster
    relevant = relevant_policy(policy, traffic)
    answers = _Answers(known)
    whole = (
        _refusals,
        _closed_forwards,
        _unprotected_servers,
        _unmatched_rules,
        _unmatched_forwards,
    )
    try:
        answers.ask(lambda: gateway_models(relevant, cluster), (*_FOR_ANY_SIZE, *whole))
    except OverBudgetError as error:
        answers.add(f"the policy was checked only in part and with packets, because {error}")
        with suppress(OverBudgetError):
            answers.ask(lambda: excerpt_models(relevant, cluster), _FOR_ANY_SIZE, is_exact=False)
    for node, examples in answers.examples.items() if asks_kernel else ():
        with suppress(HafwError, OSError):  # Without a sandbox, the model's word stands.
            fates = example_fates(GatewayView(policy, cluster, node), examples)
            answers.refute(node, [sample for sample, left in fates.items() if not left])
    return list(answers.found.values())


class _Answers:
    """The findings of the model, each once, and the packets by which the kernel can judge them."""

    def __init__(self, known: Sequence[str | Gap]) -> None:
        self._known = set(map(_subject, known))
        self.found: dict[object, str | Gap] = {}
        self.examples: dict[str, dict[Sample, list[Gap]]] = {}
        """For each gateway, the packets that the model is sure to pass, and their gaps."""
        self._inexact: set[Gap] = set()

    def add(self, finding: str | Gap) -> bool:
        """Keep a finding, and return True, unless one has the same subject."""
        key = finding.paths if isinstance(finding, Gap) else finding
        is_new = key not in self.found and _subject(finding) not in self._known
        if is_new:
            self.found[key] = finding
        return is_new

    def ask(
        self,
        models: Callable[[], list[GatewayModel]],
        checks: Sequence[_Check],
        *,
        is_exact: bool = True,
    ) -> None:
        """Run some checks. Raises OverBudgetError, and keeps what was found until then."""
        with within_budget():
            for asked, check in product(list(map(Asked, models())), checks):
                for finding in check(asked):
                    if not isinstance(finding, Leak):
                        self.add(finding)
                    elif self.add(finding.gap):
                        self._note_example(asked.model, finding)
                        self._inexact |= set() if is_exact else {finding.gap}

    def _note_example(self, model: GatewayModel, leak: Leak) -> None:
        """Keep the packet that a gap's message shows, unless a sandbox may rightly refuse it."""
        if sum(map(len, self.examples.values())) >= EXAMPLES_MAX:
            return
        sample, packet = model.example(leak.packets)
        if model.space.surely(packet & model.passed).satisfiable():
            examples = self.examples.setdefault(model.site.name, {})
            examples.setdefault(sample, []).append(leak.gap)

    def refute(self, node: str, refused: Iterable[Sample]) -> None:
        """Take back the gaps whose packets the kernel refuses. An exact model has a bug then."""
        for sample in refused:
            packet = sample.describe(f"from {sample.from_place}")
            for gap in self.examples[node][sample]:
                if gap in self._inexact:
                    del self.found[gap.paths]
                else:
                    self.found[gap.paths] = (
                        f"{gap.paths[0]}: the kernel refuses {packet}, although hafw's "
                        "model says that it passes; please report this bug"
                    )


def _subject(finding: str | Gap) -> object:
    """Return what a finding is about: a gap's entries, or the first words of a warning."""
    return finding.paths if isinstance(finding, Gap) else re.split(": | for ", finding)[0]


def _refusals(asked: Asked) -> Iterator[Leak]:
    """Yield a gap for each drop or reject rule that does not refuse what it names."""
    return Refusals(asked).gaps()


def _senders(model: GatewayModel, named: Named, rule: Rule | None = None) -> Packets:
    """Return the packets of the senders that the site really has."""
    return model.space.union(named.plausible("source", rule))


# ---- Port forwards that no packet can use -------------------------------------------------------


def _closed_forwards(asked: Asked) -> Iterator[str | Gap]:
    """Yield a finding for each target of a port forward that rules refuse for all senders.

    A rule that names neither a server nor a port was not meant for it, so that is a gap.
    """
    model = asked.model
    named = asked.named
    space = model.space
    rules = model.site.policy.rules
    for path, forward in model.site.policy.nat.destinations:
        space.check_time()
        translated = space.union(model.run.translated_by.get(path, ())) & _senders(model, named)
        for target in forward.to:
            packets = translated & named.addressed("destination", of_values([int(target.address)]))
            if (packets & model.passed).satisfiable():
                continue
            numbers = [rule_number(origin) for origin, _ in model.refused.among(packets)]
            closing = [n for n in numbers if n is not None and refuses(rules[n])]
            if closing:
                yield _closed(max(closing), rules[max(closing)], path, target)


def _closed(number: int, rule: Rule, path: str, target: TargetAddress) -> str | Gap:
    """Return the finding for a rule that closes a target of a port forward."""
    text = (
        f"rules.{number} {rule.action}s what {path} translates to {target}: accept it in an "
        "earlier rule, or remove this one, which opens all port forwards (what no rule accepts is "
        "dropped, and `log_refused: true` logs it); to close the port forward, give it "
        "`disabled: true`"
    )
    if rule.source or rule.destination or rule.all_services or rule.is_conditional:
        return text
    return Gap((f"rules.{number}", path, str(target)), text)


# ---- Servers that are protected in one IP version -----------------------------------------------


def _unprotected_servers(asked: Asked) -> Iterator[Gap]:
    """Yield a gap for each rule that protects inside hosts in only one IP version.

    The policy does not say which addresses belong to one host. A rule therefore counts as complete
    if it names as many IPv6 addresses on the segment as IPv4 addresses, or if other rules protect
    some there.
    """
    model = asked.model
    named = asked.named
    traffic = model.traffic
    for number, rule in enabled(model.site.policy.rules):
        key = "destination" if refuses(rule) else "except_destination"
        if rule.action == "continue" or not (entries := getattr(rule, key)):
            continue
        listed = traffic.addresses(entries)
        for segment, family in product(sorted(named.inside & set(named.places)), FAMILIES):
            hosts = common(traffic.hosts[segment], FAMILIES[family])
            others = without(traffic.hosts[segment], FAMILIES[family])
            protected = common(hosts, listed)
            needed = size(protected) if family == 4 else 1
            if not protected or protected == hosts or size(common(others, listed)) >= needed:
                continue
            model.space.check_time()
            unlisted = without(others, listed)
            if _is_open(model, named, number, segment, protected, unlisted):
                other = OTHER_FAMILY[family]
                everyone = "0.0.0.0/0" if family == 4 else '"::/0"'
                yield Gap(
                    (f"rules.{number}", key),
                    f"rules.{number} protects {address_of(protected[0][0])} only in IPv{family}, "
                    f"and the same senders reach all other hosts of {segment} in IPv{other}: add "
                    f"the IPv{other} address of each host to `{key}`; if they have none, add "
                    f"`source: {everyone}`",
                )
                break


def _is_open(
    model: GatewayModel, named: Named, number: int, segment: str, protected: Ranges, others: Ranges
) -> bool:
    """Return True if a sender whom a rule keeps from `protected` reaches all of `others`."""
    space = model.space
    rule = model.site.policy.rules[number]
    anywhere = rule.model_copy(update={"destination": None, "except_destination": None})
    packets = named.rule(anywhere) & _senders(model, named, rule) & ~named.at("source", segment)
    if not (packets & named.addressed("destination", protected)).satisfiable():
        return False
    packets &= space.addresses("destination", others)
    accepted = [
        share
        for origin, share in model.accepted.among(packets & model.passed)
        if (other := rule_number(origin)) is not None
        and (other > number if refuses(rule) else other == number)
    ]
    missed = packets & ~space.surely(space.union(accepted))
    hosts = space.variables("destination4", "destination6")
    return (space.unlisted(packets) & ~space.unlisted(missed).exists(hosts)).satisfiable()


# ---- Accept rules and port forwards that no packet reaches --------------------------------------


def _unmatched_rules(asked: Asked) -> Iterator[str]:
    """Yield a warning for each accept rule whose packets earlier rules refuse."""
    model = asked.model
    named = asked.named
    for number, rule in enabled(model.site.policy.rules):
        path = f"rules.{number}"
        if rule.action != "accept" or rule.is_conditional_beyond_hours:
            continue
        if model.accepted.of(path).satisfiable():
            continue
        packets = named.rule(rule) & _senders(model, named, rule)
        if (packets & model.passed).satisfiable():
            continue
        refusing = [o for o, _ in model.refused.among(packets) if rule_number(o) is not None]
        if refusing and "self" not in rule.from_ and path not in refusing:
            yield f"{path} does nothing: all of its traffic is refused by {first_few(refusing)}"


def _unmatched_forwards(asked: Asked) -> Iterator[str]:
    """Yield a warning for each port forward whose packets earlier ones take, also together."""
    space = asked.space
    forwards = dict(asked.policy.nat.destinations)
    translated = asked.model.run.translated_by
    taken = Deciders(space, {path: translated[path] for path in forwards if path in translated})
    for path, forward in forwards.items():
        if taken.of(path).satisfiable():
            continue
        wanted = asked.traffic.forwarded(forward)
        packets = space.union(asked.named.at("source", place) for place in forward.on)
        packets &= space.union(space.family[target.address.version] for target in forward.to)
        packets &= space.services(wanted.services) & space.addresses("source", wanted.sources)
        packets &= space.addresses("destination", wanted.destinations)
        if others := [origin for origin, _ in taken.among(packets)]:
            yield f"{path} does nothing: all of its traffic is taken by {first_few(others)}"
