"""Record in each flow's ct mark which rule accepted it, for `accounting`. Pure.

The rule's number is stored in user bits of the ct mark that the policy leaves free. No other field
is both replicated at no cost and reported when an entry ends (ADR 0021). The number is a hash of
the rule's name, so it usually survives changes to other rules.

=========== ===============================================================================
named_N...  Replaces a rule's verdict: one rule sets the number, the next gives the verdict.
            In a single rule, a packet without a conntrack entry would get neither.
rule_names  A set that no rule uses. hafw-acctd reads it (`hafw.features.accounting.contract`).
=========== ===============================================================================
"""

from __future__ import annotations

import re
from zlib import crc32

from hafw.base.flow import UPLINK_ID_MAX, UPLINK_SHIFT, USER_MARK_MASK
from hafw.config.model import ClusterConfig
from hafw.policy.compiler.expressions import (
    COMMENT_BYTES_MAX,
    Expression,
    TableWriter,
    ct_not_confirmed,
    goto,
    mark_set,
    truncate_utf8,
)
from hafw.policy.compiler.names import MASK_KEY, NAMES_SET, log_key
from hafw.policy.schema.marks import mark_mask
from hafw.policy.schema.model import Policy

_UPLINK, _NO_UPLINK = UPLINK_ID_MAX << UPLINK_SHIFT, 0x8000
"""A rule number that overlaps the uplink bits also has the highest bit set. Otherwise a later
policy with uplinks would route the flow through one of them.
"""


def _allowed_bits(policy: Policy, cluster: ClusterConfig) -> int:
    """Return the mask of ct mark bits that may hold rule numbers, or 0 if none may."""
    if cluster.accounting is None or not cluster.accounting.flows:
        return 0
    if cluster.accounting.rule_mask is not None:
        return cluster.accounting.rule_mask
    nft_source = policy.nft_text.code + str([rule.nft for rule in policy.rules if rule.nft])
    if policy.asked or re.search(r"\bct\W+(?:key\W+)?mark\b", nft_source):
        return 0
    return USER_MARK_MASK if policy.uplinks else 0xFFF0  # Leave room for marks added later.


class RuleNumbers:
    """The numbers and names by which flow accounting identifies the rules of a policy.

    Without `accounting`, the ruleset is left unchanged.
    """

    def __init__(self, policy: Policy, cluster: ClusterConfig) -> None:
        self._accounting = cluster.accounting
        allowed = _allowed_bits(policy, cluster)
        self.mask = allowed & mark_mask(policy)
        for items in (policy.marks, policy.rules) if allowed else ():
            self.mask &= -1 << max((item.mark or 0 for item in items), default=0).bit_length()
        self.mark_mask = mark_mask(policy) & ~self.mask
        """The ct mark bits that remain for the policy's `mark` keys."""
        self.uplink_mask = _UPLINK | allowed & _NO_UPLINK
        self._numbers: dict[str, int] = {}
        self._chains: set[str] = set()
        self._logs: dict[int, set[str]] = {}
        self._unnumbered = 0
        if self._accounting and self._accounting.flows and self._accounting.rule_mask != 0:
            self._assign_numbers(policy)

    def _assign_numbers(self, policy: Policy) -> None:
        """Assign a free number to each accepting rule by the hash of its name, commented rules
        first. A disabled rule keeps its number, because its flows may still be open.
        """
        named = [(dnat.comment, path) for path, dnat in policy.nat.written("dnat", "redirect")]
        named += [
            (rule.comment, f"rules.{number}")
            for number, rule in enumerate(policy.rules)
            if rule.action == "accept" and ["self"] not in (rule.from_, rule.to)
        ]
        named.sort(key=lambda pair: not pair[0])
        names = list(dict.fromkeys(comment or path for comment, path in named))
        free = [n for n in range(self.mask & _NO_UPLINK or 1, self.mask + 1) if not n & ~self.mask]
        self._unnumbered = max(0, len(names) - len(free))
        for name in names[: len(free)]:
            slot = crc32(name.encode()) % len(free)
            while not free[slot]:
                slot -= 1
            self._numbers[name] = free[slot]
            free[slot] = 0

    def accepting(self, table: TableWriter, name: str, verdict: Expression) -> Expression:
        """Return a verdict that stores the rule's number in the ct mark and then applies
        `verdict`.

        The chain for this is added on first use. A rule without a number keeps its verdict.
        """
        if (number := self._numbers.get(name)) is None:
            return verdict
        chain = f"named_{number:x}" + (
            f"_{verdict['goto']['target']}" if "goto" in verdict else ""
        )
        if chain not in self._chains:
            self._chains.add(chain)
            table.chain(chain)
            table.rule(chain, ct_not_confirmed(), mark_set(0xFFFFFFFF ^ self.mask, number))
            table.rule(chain, verdict)
        return goto(chain)

    def logging(self, name: str, statements: list[Expression]) -> list[Expression]:
        """Record which rule uses the NFLOG group and prefix in `statements`, and return them
        unchanged.
        """
        if "group" in (log := statements[-1]["log"]):
            self._logs.setdefault(log_key(log["group"], log["prefix"]), set()).add(name)
        return statements

    def declare(self, table: TableWriter) -> None:
        """Add the set that maps rule numbers and log prefixes to rule names. Call it after all
        rules.

        A log prefix that several rules share is left out.
        """
        if self._accounting is None:
            return
        names = {number: name for name, number in self._numbers.items()}
        names |= {
            key: min(rule_names) for key, rule_names in self._logs.items() if len(rule_names) == 1
        }
        warning = (
            f"the ct mark has no room to name {self._unnumbered} of the rules; "
            "give free bits as accounting.rule_mask, or 0"
        )
        names[MASK_KEY + self.mask] = warning if self._unnumbered else ""
        elements = [
            {"elem": {"val": key, "comment": truncate_utf8(name, COMMENT_BYTES_MAX)}}
            if name
            else key
            for key, name in names.items()
        ]
        table.set(NAMES_SET, "mark", elements)
