"""Play a story of `tests.site.splits` on the running site, and check each scene like a step."""

import time
from dataclasses import replace
from math import inf

from tests.site import excuses, splits
from tests.site.checker import BrokenRuleError, Finding
from tests.site.features import features_in, proxy_text
from tests.site.outages import FAILOVER_S, FALLBACK_S, LEASE_END_S, PLANNED_S, healing_s, loss_s

TEMPTATION_S = 4
"""How long a gateway that has booted apart from the holder gets to claim a group."""


class Partition:
    """One run of the step `split`."""

    def __init__(self, site, state, story):
        self._site = site
        self._state = state
        self._rack_features = state.features
        self._story = story
        self._roles = splits.roles_of(state, site.active[state.first_group])
        self._may_have_rivals = excuses.may_forward_on_both_sides(state, story)

    def play(self, order):
        for state in splits.parting(self._state, self._story, self._roles):
            self._part(state)
        met = self._edit() if self._story.editors else self._state
        for state in splits.returning(self._state, order, self._roles, met):
            self._join(state)
        if self._story.editors:
            self._acknowledge()

    def _part(self, after):
        """Enter a scene, and then open connections that the absent gateways do not know."""
        site = self._site
        before = self._state
        is_replaced = after.alone == self._roles.backup and before.alone != after.alone
        needs_command = is_replaced and not after.decides_by_itself
        bound_s = FALLBACK_S if is_replaced and after.falls_back else PLANNED_S
        for node in set(before.present) - set(after.present):
            bound_s = max(bound_s, loss_s(before, site.active, node))
        with site.checked_change((before, after, after), inf if needs_command else bound_s):
            with site.traffic.regrouping(after.apart, has_rivals=self._may_have_rivals):
                site.follow(after)
            if needs_command:
                self._await_start(after.alone)
                site.run_alone(after.alone)
            else:
                time.sleep(LEASE_END_S)
            self._tempt(before, after)
            site.traffic.replace_some_connections()
        self._state = after

    def _tempt(self, before, after):
        """Give the gateways that have booted out of the holder's hearing the time to do harm."""
        absent = set(after.gateways) - set(after.present)
        booted = [name for name in absent if before.has("off", name) > after.has("off", name)]
        for name in booted:
            self._await_start(name)
        if booted:
            time.sleep(TEMPTATION_S)

    def _await_start(self, gateway):
        def votes():
            rows = (self._site.status(gateway) or {}).get("lease", ())
            return any(row["may_vote"] for row in rows)

        self._site.await_claim(f"{gateway} has started", votes)

    def _edit(self):
        """Apply a different revision on each side. Return the state once they are merged."""
        site = self._site
        before = self._state
        edits = {}
        names = splits.OVERRULED, splits.PREVAILING
        for role, name in zip(self._story.editors, names, strict=True):
            edits[getattr(self._roles, role)] = before.features ^ {name}
        after = replace(before, features=edits[self._roles.backup])
        met = splits.merged(before)
        earlier = next(iter(edits))
        if earlier == self._roles.backup:
            after = replace(after, edition=met.edition)
        with site.checked_change((before, after, after), PLANNED_S):
            if "services" in before.features:
                site.services.write(earlier, proxy_text(met.edition))
            for gateway, features in edits.items():
                site.write_files(gateway, features)
                site.hafwctl(gateway, "config", "apply", "--yes")
        self._state = after
        self._rack_features = edits[self._roles.active]
        site.expected_codes = frozenset({"revision_overruled", "revision_conflict"})
        return met

    def _join(self, after):
        """Let nodes return. Only a gateway that holds a group of its own may disturb the hosts."""
        site = self._site
        before = self._state
        rivals = before.apart - after.apart if self._may_have_rivals else frozenset()
        overlap_s = healing_s(after) if rivals.intersection(after.gateways) else 0
        rack_only = frozenset()
        bound_s = PLANNED_S
        if rivals & site.traffic.open_gateways():
            rack_only = replace(after, features=self._rack_features).allowed - after.allowed
            bound_s = FAILOVER_S
        with (
            site.checked_change((before, after, after), bound_s),
            site.traffic.regrouping(after.apart, overlap_s, has_rivals=self._may_have_rivals),
        ):
            site.follow(after)
            site.traffic.disregard(rack_only, excuses.unaware_of_healing_s(after))
        self._state = after

    def _acknowledge(self):
        """Require that all gateways report the earlier revision, and that the winner has it."""
        site = self._site
        for gateway in self._state.gateways:
            site.await_code(gateway, "revision_conflict")
        winner = getattr(self._roles, self._story.editors[-1])
        problems = {row["code"]: row["fields"] for row in site.status(winner)["problems"]}
        number = problems["revision_overruled"]["generation"]
        if (files := problems["revision_conflict"]["file"]) != "the policy":
            raise BrokenRuleError(Finding("command", f"the conflict is said to be in {files}"))
        copy = site.network.machines[winner].folder / f"overruled-{number}"
        site.hafwctl(winner, "config", "show", number, "--to", copy)
        found = features_in((copy / "policy.yaml").read_text())
        if not {splits.OVERRULED, splits.PREVAILING} <= found ^ self._state.features:
            raise BrokenRuleError(Finding("command", f"{number} is not the overruled revision"))
        site.hafwctl(winner, "config", "acknowledge", number)
        loser = getattr(self._roles, self._story.editors[0])
        site.hafwctl(loser, "config", "show", "--to", "/etc/hafw")  # This discards its draft.
        site.expected_codes = frozenset()
