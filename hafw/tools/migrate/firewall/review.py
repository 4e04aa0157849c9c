"""Ask the model about an imported policy (ADR 0086). Shell.

The review removes port forwards that pass nothing, compares the policy with the original, and adds
the tests that hold. The model reads the original's chains as they are, in nft syntax, after their
interfaces and addresses were mapped.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from itertools import compress
from pathlib import Path

from hafw.base.errors import ConfigError, HafwError
from hafw.config.model import ClusterConfig
from hafw.policy.model.comparison import compare
from hafw.policy.model.gateway import GatewayModel, gateway_models
from hafw.policy.model.space import OverBudgetError, Packets, Space, within_budget
from hafw.policy.reader import read_policy
from hafw.policy.schema.model import Policy
from hafw.policy.sources import Sources
from hafw.policy.testing.examples import example_fates
from hafw.policy.testing.proof import prove_tests
from hafw.policy.testing.ranges import EVERYTHING
from hafw.policy.testing.samples import Sample
from hafw.policy.testing.traffic import SiteTraffic
from hafw.tools.migrate.firewall.importer import ImportedPolicy
from hafw.tools.migrate.firewall.packet_sets import PORTS, merge_spans, subtract_spans
from hafw.tools.migrate.firewall.policy_keys import Keys, port_texts
from hafw.tools.migrate.firewall.report import NO_ORIGIN, ImportNote, RuleOrigin

_PRIVATE = ("dns", "snmp")
"""The services that a gateway should not offer to the Internet, as in the tests of setup."""
_UNPROVEN = "it cannot be proven that the policy equals the original"
_EQUAL = (
    "the policy accepts, refuses and translates the same new connections as the original, apart "
    "from what always differs"
)


def review(imported: ImportedPolicy, cluster: ClusterConfig) -> None:
    """Complete an imported policy and its report."""
    try:
        with within_budget():
            _remove_closed_forwards(imported, cluster)
            note = _comparison(imported, cluster)
        _add_tests(imported, cluster)
    except OverBudgetError as error:
        note = ImportNote(NO_ORIGIN, "unproven", f"{_UNPROVEN}, because {error}")
    except ConfigError:  # The caller's check of the written files says what is wrong.
        note = ImportNote(NO_ORIGIN, "unproven", f"{_UNPROVEN}, because it is not valid")
    imported.report.add(note.origin, note.outcome, note.why)


def _read(imported: ImportedPolicy, cluster: ClusterConfig) -> Policy:
    """Return the policy that an import's files describe. Raises ConfigError."""
    file = Path(imported.name)
    return read_policy(file, cluster, Sources(file, imported.files))[1]


# ---- Port forwards that the original's filter closes --------------------------------------------


def _remove_closed_forwards(imported: ImportedPolicy, cluster: ClusterConfig) -> None:
    """Leave out the port forwards that pass no packet, unless others would then get them.

    An apply takes such a port forward for a mistake.
    """
    if not (forwards := imported.policy["nat"].get("dnat")):
        return
    space = Space()
    models = gateway_models(_read(imported, cluster), cluster, space)
    for number in reversed(range(len(forwards))):
        if any(_passes(model, f"nat.dnat.{number}") for model in models):
            continue
        nat = imported.policy["nat"]
        nat = nat | {"dnat": nat["dnat"][:number] + nat["dnat"][number + 1 :]}
        policy = imported.policy | {"nat": {key: items for key, items in nat.items() if items}}
        without = gateway_models(_read(replace(imported, policy=policy), cluster), cluster, space)
        if all(old.passed == new.passed for old, new in zip(models, without, strict=True)):
            imported.policy = policy
            for origin in imported.forward_origins.pop(number):
                if not any(origin in others for others in imported.forward_origins):
                    imported.report.take_back(origin, "yaml")
                why = "the original's filter rules accept nothing that this port forward takes"
                imported.report.add(origin, "left out", why)


def _passes(model: GatewayModel, path: str) -> bool:
    """Return True if a packet that a port forward translates may pass."""
    return (model.space.union(model.run.translated_by.get(path, ())) & model.passed).satisfiable()


# ---- The comparison with the original -----------------------------------------------------------


def _comparison(imported: ImportedPolicy, cluster: ClusterConfig) -> ImportNote:
    """Return the note that says whether a policy equals its original."""
    assert imported.original is not None
    space = Space()
    before = gateway_models(_read(imported.original, cluster), cluster, space)
    after = gateway_models(_read(imported, cluster), cluster, space)
    doubt = None
    for old, new in zip(before, after, strict=True):
        difference = compare(old, new)
        for packets, fate in (
            (difference.gained, "passes the policy, but not the original"),
            (difference.lost, "passes the original, but not the policy"),
            (difference.moved, "is translated differently by the policy and the original"),
        ):
            if (sure := space.surely(packets)).satisfiable():
                text = f"{new.describe(sure)} {fate}"
                if _kernel_agrees(old, new, new.example(sure)[0]):
                    is_open = packets is difference.gained
                    return ImportNote(NO_ORIGIN, "more open" if is_open else "unequal", text)
                why = f"hafw's model says that {text}, but the kernel does not; please report this"
                return ImportNote(NO_ORIGIN, "unproven", why)
        if not doubt and (unknown := space.union(difference)).satisfiable():
            doubt = _doubt(imported, space, unknown & new.example(unknown)[1])
    for note in imported.notes:  # The model has not seen these rules.
        if note.outcome == "more open" or note.origin in imported.report.unread:
            return _because_of(note.origin, "what is reported as `more open`")
    return doubt or ImportNote(NO_ORIGIN, "equal", _EQUAL)


def _kernel_agrees(old: GatewayModel, new: GatewayModel, sample: Sample) -> bool:
    """Return False if sandboxes with both policies treat a packet alike."""
    with suppress(HafwError, OSError):  # Without a sandbox, the model's word stands.
        first, second = (example_fates(model.site, [sample]).get(sample) for model in (old, new))
        return first is None or first != second
    return True


def _doubt(imported: ImportedPolicy, space: Space, outcomes: Packets) -> ImportNote:
    """Return the note that names a rule on which the comparison of one packet depends."""
    assert imported.original is not None
    names = [unknown.origin for unknown in space.doubts(outcomes) if unknown.origin]
    for name in names:  # The original's conditions were the first to become variables.
        line = name.rpartition(".nft:")[2]
        origin = imported.original.nft_origins.get(int(line)) if line.isdecimal() else None
        if origin and origin.text:
            return _because_of(origin, "")
    return _because_of(NO_ORIGIN, names[0] if names else "an address that the kernel chooses")


def _because_of(origin: RuleOrigin, otherwise: str) -> ImportNote:
    """Return the note for a comparison that a rule, or else something else, keeps open."""
    reason = "this rule" if origin.text else otherwise
    return ImportNote(origin, "unproven", f"{_UNPROVEN}, because of {reason}")


# ---- The tests that every site wants ------------------------------------------------------------


def _add_tests(imported: ImportedPolicy, cluster: ClusterConfig) -> None:
    """Give a policy those of the usual statements about the Internet that are proven for it."""
    policy = _read(imported, cluster)
    internet = SiteTraffic(policy, cluster).internet(EVERYTHING)
    if not internet:
        return
    inner = [zone for zone in policy.zones if zone not in internet]
    refused: Keys = {"expect": "refused"}
    spared = _other_ports(policy)
    tests = [{"from": internet, "to": [zone]} | refused for zone in inner]
    tests += [{"from": internet, "to": [zone]} | spared | refused for zone in inner]
    tests += [{"from": internet, "to": ["self"], "services": [s]} | refused for s in _PRIVATE]
    tried = replace(imported, policy=imported.policy | {"tests": tests})
    proven = [proof.is_proven for proof in prove_tests(_read(tried, cluster), cluster)]
    closed = list(compress(inner, proven))
    others = [zone for zone in compress(inner, proven[len(inner) :]) if zone not in closed]
    services = list(compress(_PRIVATE, proven[2 * len(inner) :]))
    written: list[Keys | str] = []
    comment = {"comment": "the Internet reaches only the forwarded ports"}
    for zones, ports in ((closed, {}), (others, spared)):
        if zones:
            written.append({"from": internet, "to": zones} | ports | refused | comment)
    if services:
        written.append({"from": internet, "to": ["self"], "services": services} | refused)
    imported.policy["tests"] = written


def _other_ports(policy: Policy) -> Keys:
    """Return the keys for the TCP and UDP ports that no port forward has, at either end.

    Many routers forward a port whatever its address, or accept it for the server's own address.
    """
    taken = [
        pair
        for dnat in policy.nat.dnat
        for traffic in (dnat.traffic, *map(dnat.target_traffic, dnat.to))
        for pair in traffic
    ]
    keys: Keys = {}
    for protocol in ("tcp", "udp"):
        spans = merge_spans(s for name, ports in taken if name == protocol for s in ports or PORTS)
        if rest := subtract_spans(((1, 65535),), spans):
            keys[protocol] = port_texts(rest)
    return keys
