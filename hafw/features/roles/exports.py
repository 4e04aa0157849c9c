"""Compare what the routing daemon advertises with what hafw has given it (ADR 0049). Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from hafw.base.conditions import Condition, hafwd
from hafw.features.roles.neighbours import Advertised

UNSENT_POLLS = 10
"""The polls after which a difference is reported. A daemon may delay its updates."""


class ExportCheck:
    """The comparison for one group's prefixes of one segment and address family."""

    def __init__(self, segment: str, family: int, prefixes: Sequence[str]) -> None:
        self.segment = segment
        self.family = family
        self._prefixes = prefixes
        self._missing: dict[str, int] = {}
        """For how many polls no neighbour has had each prefix."""
        self._altered: dict[tuple[str, int], int] = {}
        """For how many polls no neighbour has had each prefix with this metric."""
        self.is_pending = False
        """True while a prefix is missing, but not for long enough to be reported."""

    def compare(self, placed: Mapping[str, int], neighbours: Sequence[Advertised | None]) -> None:
        """Record one poll. `placed` has hafw's metrics, and None stands for an unknown list.

        A missing prefix stays so while hafw withdraws it. Otherwise two unfit gateways with the
        same filter would each look better as the BACKUP, and pass the group back and forth.
        """
        missing = {}
        altered = {}
        for prefix in self._prefixes if neighbours else ():
            metrics = [routes[prefix] for routes in neighbours if routes and prefix in routes]
            polls = self._missing.get(prefix, 0)
            if prefix not in placed or None in neighbours:
                if polls >= UNSENT_POLLS and not metrics:
                    missing[prefix] = polls
            elif not metrics:
                missing[prefix] = polls + 1
            elif placed[prefix] not in metrics:
                route = prefix, placed[prefix]
                altered[route] = self._altered.get(route, 0) + 1
        self._missing = missing
        self._altered = altered
        self.is_pending = any(polls < UNSENT_POLLS for polls in missing.values())

    @property
    def differs(self) -> bool:
        """Whether the last poll has found any difference."""
        return bool(self._missing or self._altered)

    def failure(self) -> Condition | None:
        """Return the condition for the prefixes that no neighbour gets, if there are any."""
        missing = [prefix for prefix, polls in self._missing.items() if polls >= UNSENT_POLLS]
        if not missing:
            return None
        if len(missing) == len(self._prefixes):
            return hafwd.NOTHING_ANNOUNCED(segment=self.segment, family=self.family)
        return hafwd.PREFIX_NOT_ANNOUNCED(
            segment=self.segment, network=missing[0], count=len(missing) - 1
        )

    def warning(self) -> Condition | None:
        """Return the condition for the first prefix that has lost hafw's metric, if any has."""
        for (prefix, _), polls in self._altered.items():
            if polls >= UNSENT_POLLS:
                return hafwd.METRIC_NOT_ANNOUNCED(segment=self.segment, network=prefix)
        return None
