"""Imports by the module names of earlier releases.

An import finder, placed after all others, resolves the modules that have moved. Single names that
have left their module are listed in `hafw._compat.aliases`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any

# Old package, new package: the modules, with their new names where they have one.
_MOVED = """
cluster hafw.kernel: bpf bpf_asm=bpf_assembler
cluster cluster.gate: announce gate_page=deadlines gate_program=program
  gate_watch=watch mld vmac
cluster cluster.lease: acceptor announce_plan=group asks=move_requests claims=candidacy damping
  founding=voters handover heartbeat=wire heir=handover lease_group=group lease_types=events pace
  pair=two_node proposer role session settling=voters view voters
cluster cluster.leased: clock_rate disk_writer era=era_file leased_io=sockets
  leased_status=status local_events meters realtime standing=standing_file voters_file
cluster cluster.machine: carrier=needs upstream upstream_io
cluster cluster.raft: agreed=state assignment=state_machine raft_journal=journal raft_local=local
  raft_log=log raft_net=network raft_process=daemon raft_wire=wire raftd=daemon
hafw hafw: lease_facts=messages raft_messages=messages sync_facts=messages
hafw.config hafw.config: relations=model
hafw hafw.config: cpus daemon_main
hafw.cli hafw.cli.bench: drill_failover=failover drill_rest=idle drill_sync=sync measuring
hafw.cli hafw.cli.show: render
hafw.cli hafw.cli.traffic: flows typed_flow
hafw.config hafw.cli: check=check_file reference=config_reference
hafw.lab hafw.lab: inside=namespaces lab_clock=clock silence=switch
hafw.lab hafw.lab.bench: bench_failover=failover bench_failover_run=failover_run
  bench_figures=figures bench_rest=idle bench_rest_floor=idle_floor bench_sync=sync
  bench_sync_lab=sync_lab bench_sync_large=sync_large bench_sync_parts=sync_parts
  bench_systems=systems bench_tools=tools churn churn_flows churn_maker churn_traffic ct_compare
  failover_systems sync_network sync_spaces
hafw.lab hafw.lab.drills: conductor drill_links=links drill_list=catalogue drill_machine=machine
  drill_moves=moves drill_processes=processes drill_steps=steps failures_table faults
  machine_faults report slow_wire
hafw.lab hafw.lab.judges: probe_answers=arp probe_frames=forwarding probe_gate=gate_record
  probe_judges=processes
hafw.lab hafw.lab.probes: probe_agent=agent probe_datagrams=datagrams probe_flows=flows
  probe_loop=loop probe_process=process probe_record=record probe_server=server
  probe_stream=stream probe_tcp=tcp
hafw.node hafw.node.keepers: heavy=long_lease keys mover parts=programs policy raft_relay rotate
  rotation voters
hafw.node hafw.node.local: api client raft_client=raft worker
hafw.node hafw.node.machine: devices interfaces setup
hafw.node hafw.node.status: facts names raft_rows status_rows=rows survival sync_rows verdict
  worst_case
hafw.policy hafw.policy.file: fields model relations=model services snippets
hafw.policy hafw.policy.tables: cluster_table=cluster_part event_masks expressions nat
  own_protocols shared_sets site state_table sync_classes
hafw.policy hafw.policy.rules: filter
sync sync: parts=assembly reception=datagram_reader report=status
sync sync.conntrack: applier ctnetlink=requests ctnetlink_build=requests
  ctnetlink_expect=expectations ctnetlink_layout=attributes ctnetlink_nested=replies
  ctnetlink_parse=replies ctsocket=sockets dump_chunks=sockets dumper event_filter labels
  ops=operations
sync sync.flows: digests expect_table=registry native_registry registry
sync sync.groups: adopt=own_pass clean_epochs expected=replica_expectations
  expecting=holder_expectations fetch=follower follower held holder intake liberal
  patience=follower progress=held publish=publisher replica roles standing=synced upkeep=repair
sync sync.peers: delays=ledger detour inbox ledger native_outbox=outbox outbox paths=link_state
  peer_filter peer_keys ring stream=incoming_stream transport
sync sync.snapshots: curve snapshot=server snapshot_client=client snapshot_job=server
  snapshot_join=messages snapshot_wire=messages
sync sync.wire: control delta=delta_codec delta_codec delta_digest=digest_codec
  delta_expect=expectation_codec delta_fields=fields delta_model=delta flowhash=flow_hash
  sockets=socket_options
"""


def _table() -> dict[str, str]:
    found = {}
    for line in _MOVED.replace("\n  ", " ").strip().splitlines():
        packages, modules = line.split(": ")
        old, new = packages.split()
        for module in modules.split():
            name, _, now = module.partition("=")
            found[f"{old}.{name}"] = f"{new}.{now or name}"
    return found


NEW_NAMES = _table()


class _Finder:
    """The finder and loader of moved modules.

    The old name is bound to the new module itself. If names have left the module, the old name
    gets a module of its own, with the new module's contents and those names."""

    def find_spec(
        self, name: str, _path: Sequence[str] | None = None, _target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in NEW_NAMES else None  # type: ignore[arg-type]

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        new = import_module(NEW_NAMES[module.__name__])
        aliases = _aliases_of(module.__name__)
        if not aliases:
            sys.modules[module.__name__] = new
            return
        vars(module).update(item for item in vars(new).items() if not item[0].startswith("__"))
        for name, (home, current) in aliases.items():
            setattr(module, name, getattr(import_module(home), current))

    def get_code(self, name: str) -> CodeType | None:
        """For ``python -m``: a hafwd of the release before starts its workers so."""
        spec = find_spec(NEW_NAMES[name])
        assert spec is not None, name
        assert isinstance(spec.loader, SourceFileLoader), name
        return spec.loader.get_code(spec.name)


def install() -> None:
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.append(_Finder())


def names_of(package: str, home: str | None = None) -> Callable[[str], Any]:
    """Build the ``__getattr__`` of a module or package that has lost released names.

    If a package replaced a module of the same name, `home` is the module with that code."""

    def find(name: str) -> Any:
        if not name.startswith("__"):
            if alias := _aliases_of(package).get(name):
                return getattr(import_module(alias[0]), alias[1])
            if home is not None and find_spec(f"{package}.{name}") is None:
                return getattr(import_module(home), name)
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    return find


def _aliases_of(module: str) -> dict[str, tuple[str, str]]:
    """Look up the alias table, which is loaded only when a program needs it."""
    found: dict[str, tuple[str, str]] = import_module("hafw._compat.aliases").aliases_of(module)
    return found
