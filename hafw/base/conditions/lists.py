"""The conditions of address lists that have a URL or host names."""

from __future__ import annotations

from hafw.base.conditions.model import WARNING, Failover, Kind

_REFRESH = (
    "`hafwctl set refresh {list}`, after checking the list's source, and the gateways' routes, "
    "DNS and rules with from: self"
)

LIST_REFRESH_FAILED = Kind(
    "list_refresh_failed",
    WARNING,
    "list {list} cannot be refreshed, and keeps its entries of {age_s} s ago: {error}",
    _REFRESH,
    failover=Failover.UNAFFECTED,
)
LIST_STALE = Kind(
    "list_stale",
    WARNING,
    "list {list} is stale, because every refresh has failed for {age_s} s: {error}",
    _REFRESH,
    failover=Failover.UNAFFECTED,
)
"""The entries are older than three times `refresh_s`, and older than five minutes."""
LIST_NOT_LOADED = Kind(
    "list_not_loaded",
    WARNING,
    "list {list} lacks the entries of a source that has never been fetched: {error}",
    _REFRESH,
    failover=Failover.UNAFFECTED,
)
