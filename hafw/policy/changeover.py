"""Compare a prepared policy with the one in force, before it replaces it. Shell.

Each load leaves a record for the next. If no policy is in force, or an earlier
release loaded it, there is nothing to compare with and nothing is refused: a boot must load its
rules even if a classifier cannot start.
"""

from __future__ import annotations

import hashlib

import msgspec

from hafw.classifier.startup import check_startup
from hafw.classifier.terms import Order
from hafw.paths import NodePaths
from hafw.policy.apply import PolicyResult
from hafw.policy.cut_flows import cut_flows
from hafw.policy.load_record import LoadedPolicy, read_loaded, write_loaded
from hafw.policy.loading import Prepared


def record_load(paths: NodePaths, before: LoadedPolicy | None, prepared: Prepared) -> None:
    """Record that `prepared` has replaced `before`."""
    result = prepared.result
    classifiers = tuple(map(_hash, result.classifiers or ()))
    loaded = LoadedPolicy(result.ruleset, prepared.statements, classifiers, _cut(before, prepared))
    write_loaded(paths, loaded)


def check_classifiers(paths: NodePaths, prepared: Prepared) -> None:
    """Start each new or changed classifier once. Raises RefusedError if one cannot start."""
    if prepared.result.classifiers and (loaded := read_loaded(paths)):
        orders = prepared.result.classifiers
        check_startup([order for order in orders if _hash(order) not in loaded.classifiers])


def with_cut_flows(paths: NodePaths, prepared: Prepared) -> PolicyResult:
    """Return its result, with warnings about the established flows that its load cuts."""
    warnings = (*_cut(read_loaded(paths), prepared), *prepared.result.warnings)
    return msgspec.structs.replace(prepared.result, warnings=warnings)


def _cut(before: LoadedPolicy | None, prepared: Prepared) -> tuple[str, ...]:
    return tuple(cut_flows(before.statements, prepared.statements)) if before else ()


def _hash(order: Order) -> str:
    return hashlib.sha256(msgspec.json.encode(order)).hexdigest()
