"""Identify the entries of a policy by their content, so that a load can keep their state. Pure.

An entry's id does not depend on its position, its comment, or the contents of the lists and
services that it names. Identical entries of one section are told apart by their order.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable, Iterator

from hafw.config.fields import Model
from hafw.policy.compiler.names import LIMIT_PREFIX
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import Policy


def entry_ids(policy: Policy) -> dict[str, str]:
    """Return the id of each enabled rule, NAT rule and mark, by its dotted path."""
    return {
        f"{section}.{number}": found
        for section, items in policy.sections
        for number, found in _ids(section, enabled(items))
    }


def limit_names(policy: Policy) -> dict[int, str]:
    """Return the name for the state of each rule that has a limit, by the rule's number."""
    limited = (
        (number, rule)
        for number, rule in enabled(policy.rules)
        if rule.limit or rule.limit_per_source or rule.connections_per_source
    )
    return {number: LIMIT_PREFIX + found for number, found in _ids("rules", limited)}


def _ids(section: str, items: Iterable[tuple[int, Model]]) -> Iterator[tuple[int, str]]:
    """Yield the number and the id of each of these entries of a section."""
    seen: Counter[str] = Counter()
    for number, item in items:
        content = section + item.model_dump_json(exclude={"comment"})
        digest = hashlib.sha256(content.encode()).hexdigest()[:16]
        seen[digest] += 1
        yield number, digest if seen[digest] == 1 else f"{digest}_{seen[digest]}"
