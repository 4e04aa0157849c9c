"""The current location of every released name that has left its module."""

from __future__ import annotations

ALIASES: dict[str, dict[str, str]] = {
    "cluster.assignment": {
        "cluster.raft.state": "MemberState Voters decode_command decode_state digest encode "
        "hash_token"
    },
    "cluster.carrier": {"hafw._compat.leased": "CarrierWatch LinkSeen parse_links"},
    "cluster.gate": {
        "cluster.gate.deadlines": "Deadlines GateReader check_bpffs ensure_bpffs ensure_map "
        "set_always_pass",
        "cluster.gate.program": "GATE_HANDOVER_MARK",
    },
    "cluster.gate_watch": {"hafw._compat.leased": "GateWatch"},
    "cluster.lease_types": {"hafw._compat.leased": "SegmentsDown"},
    "cluster.leased_io": {
        "cluster.leased.heartbeat_paths": "plan_paths",
        "hafw._compat.leased": "LocalSocket",
    },
    "cluster.realtime": {"hafw._compat.leased": "be_ordinary"},
    "cluster.vmac": {
        "hafw.config.virtual_devices": "virtual_devices virtual_link_local",
        "hafw.kernel.device_list": "AddressState",
    },
    "hafw.lab.drill_processes": {"hafw.lab.drills.moves": "there_and_back"},
    "hafw.lab.probe_frames": {
        "hafw._compat.lab": "open_catcher",
        "hafw.lab.judges.numbering": "Forwardings FrameRecord open_sender=_open_sender "
        "serve=serve_records stamp_ns=_stamp_ns",
        "hafw.lab.probes.stream": "DPORT=MARKED_PORT",
    },
    "hafw.lab.silence": {"hafw.lab.namespaces": "SO_MARK"},
    "hafw.node.answers": {"hafw._compat.node": "WAIT_S_MAX"},
    "hafw.node.api": {"hafw.node.local.server": "ApiServer MESSAGE_BYTES_MAX REQUESTS_MAX"},
    "hafw.node.parts": {
        "hafw._compat.node": "Role",
        "hafw.policy.tables.names": "POLICY_TABLES=TABLES",
    },
    "hafw.node.status": {"hafw.node.status.asking": "collect_status"},
    "hafw.node.status_rows": {
        "hafw.messages": "PolicyFacts",
        "hafw.node.status.document": "COLUMNS Document merge unknown_tables",
        "hafw.node.status.facts": "DaemonFacts DaemonState DeviceFacts GateFacts",
    },
    "hafw.policy.cluster_table": {"hafw._compat.policy": "TABLE cluster_table"},
    "hafw.policy.filter": {"hafw.policy.tables.matches": "rule_matches"},
    "hafw.policy.loaded": {"hafw._compat.policy": "kernel_counts kernel_hash list_tables"},
    "sync.ctnetlink": {
        "sync.conntrack.expectations": "ExpectEvent ExpectPart build_expect_create "
        "build_expect_delete build_expect_dump build_expect_get is_expect_delete_of_one "
        "parse_expect_dump parse_mixed_events",
        "sync.conntrack.replies": "CtEvent DumpPart EventKind MalformedMessageError dump_errno "
        "parse_dump parse_errors parse_events",
    },
    "sync.event_filter": {"hafw._compat.syncd": "INSTRUCTION_BYTES"},
    "sync.expected": {"sync.groups.replica_expectations": "ExpectedFlows=ReplicaExpectations"},
    "sync.expecting": {"sync.groups.holder_expectations": "Expecting=HolderExpectations"},
    "sync.follower": {"hafw._compat.syncd": "Follower FollowerPorts"},
    "sync.holder": {"hafw.flow": "GROUP_MASK"},
    "sync.intake": {"sync.wire.delta_codec": "BY_REFERENCE Read"},
    "sync.patience": {"sync.groups.follower": "Patience=SnapshotRetries"},
    "sync.sockets": {"hafw.socket_filter": "attach_filter"},
    "sync.wire": {"hafw.replay_window": "REPLAY_WINDOW=SIZE ReplayWindow"},
}
"""Released module -> current module -> names, written ``released=current`` where they differ."""


def aliases_of(module: str) -> dict[str, tuple[str, str]]:
    """Return the current module and name of each name that has left a released module."""
    return {
        entry.partition("=")[0]: (home, entry.rpartition("=")[2])
        for home, entries in ALIASES.get(module, {}).items()
        for entry in entries.split()
    }
