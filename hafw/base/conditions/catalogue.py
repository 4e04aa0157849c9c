"""The whole catalogue, and which codes each sender may use. Pure."""

from __future__ import annotations

from types import ModuleType

from hafw.base.conditions import (
    aws,
    capacity,
    checks,
    comparison,
    dhcp,
    fitness,
    hafwd,
    inspection,
    keys,
    leased,
    lists,
    neighbours,
    notifications,
    paths,
    providers,
    raftd,
    self_test,
    services,
    status,
    syncd,
    takeover,
    units,
)
from hafw.base.conditions.model import KINDS, NOTE, WARNING, Kind

MODULES = {
    fitness: "Reasons why a node cannot forward",
    status: "Groups, daemons, peers and policy",
    comparison: "Comparisons between nodes",
    hafwd: "hafwd",
    paths: "The paths of packets",
    neighbours: "Hosts, default routers and ports",
    capacity: "Disks, memory and kernel tables",
    notifications: "Notifications and acknowledgements",
    providers: "Providers",
    checks: "Checks",
    units: "Services",
    dhcp: "DHCP leases",
    inspection: "Inspection",
    lists: "Refreshed address lists",
    leased: "hafw-leased",
    syncd: "hafw-syncd",
    raftd: "hafw-raftd",
    keys: "Keys",
    self_test: "The self-test",
    takeover: "Drills and maintenance",
    aws: "AWS",
    services: "Accounting and classifiers",
}
"""The modules of the catalogue, each with its heading on the reference page."""


def codes_of(*modules: ModuleType) -> list[str]:
    """Return the codes that these modules of the catalogue declare, in their order."""
    return [
        kind.code for module in modules for kind in vars(module).values() if isinstance(kind, Kind)
    ]


WARNINGS = frozenset(code for code, kind in KINDS.items() if kind.severity is WARNING)
ROUTINE_NOTES = frozenset(
    kind.code
    for kind in (
        aws.POINTS_HERE,
        checks.CHECK_PASSES,
        checks.CHECK_PAUSED,
        hafwd.UPLINK_UP,
        inspection.INSPECTION_RUNS,
        providers.PROVIDER_LINE,
        self_test.PASSES,
        status.SEGMENT_OPTIONAL,
    )
)
"""The notes that only say that something works as it was configured."""
DRAFTS = (
    hafwd.CLUSTER_FILE_EDITED.code,
    hafwd.CLUSTER_FILE_INVALID.code,
    hafwd.NODE_FILE_EDITED.code,
    hafwd.SERVICE_FILE_EDITED.code,
)
"""The warnings that an operator causes by editing a file, until it is applied."""
UNFIT = frozenset(codes_of(fitness))
FROM_LEASED = frozenset(codes_of(fitness, leased, keys))
FROM_SYNCD = frozenset(codes_of(syncd, keys))
FROM_RAFTD = frozenset(codes_of(raftd, keys))
FROM_PROBED = frozenset(codes_of(self_test))
FROM_SERVICES = frozenset(codes_of(services))
FROM_PEER = {code for code, kind in KINDS.items() if kind.severity is not NOTE} - {
    *codes_of(comparison)
}
"""The codes that each kind of sender may use."""
