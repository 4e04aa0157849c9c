"""The checks that are questions to the model (`hafw.policy.model`). Shell.

Only `check` and an apply ask them, so a boot needs neither the model nor its library.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import product

from hafw.base.human import first_few
from hafw.config.model import ClusterConfig
from hafw.policy.lint.gap import Gap
from hafw.policy.lint.refusals import Refusals, rule_number
from hafw.policy.lint.samples import refuses
from hafw.policy.model.gateway import GatewayModel, gateway_models
from hafw.policy.model.named import Named
from hafw.policy.model.space import OverBudgetError, Packets, within_budget
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.fields import TargetAddress
from hafw.policy.schema.model import Policy, Rule
from hafw.policy.testing.ranges import FAMILIES, Ranges, address_of, common, of_values, without

_OTHER_FAMILY = {4: 6, 6: 4}


def model_findings(
    policy: Policy, cluster: ClusterConfig, known: Sequence[str | Gap]
) -> list[str | Gap]:
    """Return the gaps and warnings that the model shows, or a warning that it is too large.

    What the quick checks have found, `known`, is not said again in other words.
    """
    found: list[str | Gap] = []
    try:
        with within_budget():
            for model in gateway_models(policy, cluster):
                named = Named(model)
                for check in (_refusals, _closed_forwards, _unprotected_servers, _unmatched_rules):
                    for finding in check(model, named):
                        found.append(finding)  # noqa: PERF402 - kept if the budget ends
    except OverBudgetError as error:
        found.append(f"the policy was checked only with samples, because {error}")
    subjects = set(map(_subject, known))
    new: dict[object, str | Gap] = {}
    for finding in found:
        if _subject(finding) not in subjects:
            new.setdefault(finding.paths if isinstance(finding, Gap) else finding, finding)
    return list(new.values())


def _subject(finding: str | Gap) -> object:
    """Return what a finding is about: a gap's entries, or the words before a warning's colon."""
    return finding.paths if isinstance(finding, Gap) else finding.partition(": ")[0]


def _refusals(model: GatewayModel, named: Named) -> Iterator[Gap]:
    """Yield a gap for each drop or reject rule that does not refuse what it names."""
    return Refusals(model, named).gaps()


def _senders(model: GatewayModel, named: Named, rule: Rule | None = None) -> Packets:
    """Return the packets of the senders that the site really has."""
    return model.space.union(named.plausible("source", rule))


# ---- Port forwards that no packet can use -------------------------------------------------------


def _closed_forwards(model: GatewayModel, named: Named) -> Iterator[str | Gap]:
    """Yield a finding for each target of a port forward that rules refuse for all senders.

    A rule that names neither a server nor a port was not meant for it, so that is a gap.
    """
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


def _unprotected_servers(model: GatewayModel, named: Named) -> Iterator[Gap]:
    """Yield a gap for each rule that protects inside hosts in only one IP version.

    The policy does not say which addresses belong to one host. A rule therefore counts as complete
    if it names as many IPv6 addresses on the segment as IPv4 addresses, or if other rules protect
    some there.
    """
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
            needed = _size(protected) if family == 4 else 1
            if not protected or protected == hosts or _size(common(others, listed)) >= needed:
                continue
            model.space.check_time()
            unlisted = without(others, listed)
            if _is_open(model, named, number, segment, protected, unlisted):
                other = _OTHER_FAMILY[family]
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


def _size(ranges: Ranges) -> int:
    """Return the number of values in a set."""
    return sum(last - first + 1 for first, last in ranges)


# ---- Accept rules that no packet reaches --------------------------------------------------------


def _unmatched_rules(model: GatewayModel, named: Named) -> Iterator[str]:
    """Yield a warning for each accept rule whose packets earlier rules refuse."""
    for number, rule in enabled(model.site.policy.rules):
        path = f"rules.{number}"
        if rule.action != "accept" or rule.is_conditional or model.accepted.of(path).satisfiable():
            continue
        packets = named.rule(rule) & _senders(model, named, rule)
        if (packets & model.passed).satisfiable():
            continue
        refusing = [o for o, _ in model.refused.among(packets) if rule_number(o) is not None]
        if refusing and "self" not in rule.from_ and path not in refusing:
            yield f"{path} does nothing: all of its traffic is refused by {first_few(refusing)}"
