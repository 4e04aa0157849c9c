"""`Lab`: a cluster in network namespaces of one machine, for experiments, drills and tests.

It is the facade over the network (`topology`), the host checks (`machine`), files and lock
(`files`), the supervisor (`labd`), faults (`switch`) and the loss of kernel state (`wipe`)::

    lab = Lab()
    lab.up()
    lab.wait_ready(10)
    lab.silence("gw1")            # a power cut, part one: no frame in or out
    lab.power_off("gw1")          # part two: processes and kernel state are gone
    lab.heal("gw1"); lab.start("gw1")
    lab.down()

All methods except `up` and `down` are thread-safe.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from hafw.base.errors import ConfigError, RefusedError, StateError
from hafw.base.ipc.messages import LeasedStatus, SyncdStatus
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.config.load import load_cluster
from hafw.config.model import ClusterConfig
from hafw.config.running import recorded_config
from hafw.config.sections import GroupConfig
from hafw.features.providers.kernel import remove_lines
from hafw.lab import adopted, bgp, builder, files, labd, machine, topology, wipe
from hafw.lab.config_files import (
    FEATURES,
    default_config_file,
    describe,
    read_policy,
    render_config,
    routed_config_file,
    routed_lab_files,
)
from hafw.lab.crashes import find_crash_loop
from hafw.lab.files import STATIC_ROUTING, LabState, Routing, hold_file, lab_directory
from hafw.lab.namespaces import (
    SWITCH,
    call_in,
    kill_all_in,
    namespace_inode,
    namespace_of,
    namespace_path,
    processes_in,
)
from hafw.lab.routers import LabRouters
from hafw.lab.switch import Direction, FaultTime, Switch
from hafw.lab.timeouts import IdleTimeout
from hafw.lab.topology import Topology
from hafw.runtime.clients.client import LocalClient, Unavailable
from hafw.runtime.clients.raft import RaftClient

DAEMONS = ("hafwd", "leased", "syncd", "raftd")
READY_POLL_S = 0.1
ASK_S = 0.2


class Lab:
    """A test cluster in network namespaces, which can be built, given faults and removed.

    A machine has at most one lab. Methods raise HafwError. The next `up` or `down` removes
    whatever an interrupted or failed `up` left behind.
    """

    def __init__(self, config_file: Path | None = None, *, label: str = "") -> None:
        """`label` identifies the lab in place of the file's path, if that path is temporary."""
        self.source = (config_file or default_config_file()).resolve()
        self._label = label or str(self.source)
        self._switch = Switch()
        self._is_new = False
        """True from building the lab until the first wait for it."""
        self._loaded: tuple[tuple[str, int], ClusterConfig] | None = None
        self._planned: tuple[ClusterConfig, Topology] | None = None

    # ---- configuration and state ------------------------------------------------------------

    @property
    def config_file(self) -> Path:
        """The path of the running lab's cluster.yaml, or of the source file if no lab is up."""
        running = lab_directory() / "cluster.yaml"
        return running if running.exists() else self.source

    @property
    def config(self) -> ClusterConfig:
        """The lab's cluster configuration, or what a node runs while the file is invalid."""
        try:
            return self._load_config()
        except ConfigError:
            state = self.state()
            for node in state.nodes if state else ():
                if running := recorded_config(NodePaths(node), "hafwd"):
                    return running
            raise

    def _load_config(self) -> ClusterConfig:
        """Load the lab's cluster.yaml, unless it is unchanged. Raises ConfigError."""
        file = self.config_file
        try:
            key = (str(file), file.stat().st_mtime_ns)
        except OSError:
            key = (str(file), 0)  # The loader reports the error.
        if self._loaded is None or self._loaded[0] != key:
            self._loaded = (key, load_cluster(file))
        return self._loaded[1]

    @property
    def topology(self) -> Topology:
        """The planned namespaces, bridges and interfaces of the lab."""
        config = self.config
        if self._planned is None or self._planned[0] is not config:
            self._planned = (config, topology.plan(config, str(self.config_file)))
        return self._planned[1]

    @property
    def routers(self) -> LabRouters:
        """The controls of the routers on routed segments."""
        return LabRouters(self.config)

    @property
    def routing(self) -> Routing:
        """How the routers learn their routes, as `up` was asked."""
        state = self.state()
        return state.routing if state else STATIC_ROUTING

    @property
    def namespaces(self) -> tuple[str, ...]:
        """The names of all the lab's namespaces, starting with the switch's."""
        return self.topology.namespaces

    @property
    def gateways(self) -> tuple[str, ...]:
        """The names of the nodes that are gateways."""
        return tuple(n for n, node in self.config.nodes.items() if node.role == "gateway")

    @property
    def in_containers(self) -> bool:
        """True if the lab consists of adopted containers (`hafw.lab.adopted`)."""
        return adopted.is_adopted()

    def paths(self, node: str) -> NodePaths:
        """Return a node's file locations. Raises StateError if the lab has no such node."""
        self._require_node(node)
        return NodePaths(node)

    def state(self) -> LabState | None:
        """Return the stored parameters of the current lab, or None if there is no lab."""
        return files.read_state()

    def exists(self) -> bool:
        """Return True if a lab was built completely and its namespaces still exist."""
        state = self.state()
        return (
            state is not None
            and state.complete
            and all(namespace_inode(name) == inode for name, inode in state.namespaces.items())
        )

    def problems(self) -> list[str]:
        """Describe what is broken in the lab's own infrastructure; empty if nothing is.

        A held or dead node does not count.
        """
        state = self.state()
        if state is None and self.in_containers:
            return ["its containers are gone"]
        if state is None or not state.complete:
            return ["the last `lab up` did not complete"]
        try:
            self._load_config()
            found = topology.verify(self.topology, bridge_prefix=self._bridge_prefix)
        except ConfigError as error:
            return [f"the lab's own configuration is broken: {error}"]
        found += [
            f"namespace {name} is not the one the lab made"
            for name, inode in state.namespaces.items()
            if namespace_inode(name) not in (inode, None)
        ]
        if not (state.bare or self.in_containers) and labd.running_labd() is None:
            found.append("labd, the lab's supervisor, is not running")
        return found + self.routers.problems()

    @property
    def _bridge_prefix(self) -> str:
        """The prefix of the bridges' interface names, which is empty except with containers."""
        return adopted.BRIDGE_PREFIX if self.in_containers else ""

    # ---- up and down ------------------------------------------------------------------------

    def up(
        self,
        *,
        bare: bool = False,
        heartbeat_ms: int | None = None,
        lease_ms: int | None = None,
        without: frozenset[str] = frozenset(),
        routing: Routing = STATIC_ROUTING,
    ) -> bool:
        """Build the lab and, unless `bare`, start its nodes. Return False if it was already up.

        A broken lab is removed and rebuilt. Raises RefusedError if a lab with other parameters is
        up, and ConfigError, StateError or KernelError for other failures. A failed call leaves
        nothing behind.
        """
        machine.require_machine()
        if unknown := without - FEATURES:
            raise RefusedError(
                f"a lab cannot be built without {', '.join(sorted(unknown))}; "
                f"only without {', '.join(sorted(FEATURES))}"
            )
        config = load_cluster(self.source)
        if routing != STATIC_ROUTING and not config.routed.segments:
            raise RefusedError(f"{self.source} has no routed segment, so the lab has no routing")
        plan = topology.plan(config, str(self.source))
        wanted = LabState(
            complete=False, bare=bare, heartbeat_ms=heartbeat_ms, lease_ms=lease_ms,
            without=tuple(sorted(without)), source=self._label, nodes=tuple(config.nodes),
            routing=routing, routers=plan.routers,
        )  # fmt: skip
        document = render_config(self.source, config, wanted)
        policy = None if bare else read_policy(self.source, config)
        if not bare:
            labd.hafwd_script()
        if self.in_containers and (problems := self.problems()):
            raise RefusedError(
                f"the lab in containers is broken: {'; '.join(problems)}. `hafwctl lab adopt` "
                "takes the containers that run now, `hafwctl lab down` forgets them"
            )
        with files.lab_lock("lab up"):
            present = self.state()
            if present is not None and present.complete and not self.problems():
                if present.asked_for() == wanted.asked_for():
                    return False
                raise RefusedError(
                    f"a lab is up already ({describe(present)}), but another is needed "
                    f"({describe(wanted)}); "
                    "nothing was changed: repeat that lab's options, or `hafwctl lab down` first"
                )
            self._switch.close()
            builder.remove_all(self.source)
            files.require_node_directories_free(list(config.nodes))
            try:
                builder.build(wanted, plan, config, document, policy)
            except BaseException:
                builder.remove_all(self.source)
                raise
        self._is_new = True
        return True

    def adopt(self) -> None:
        """Use the running containers of docker-compose.yml as the lab."""
        machine.require_machine()
        self._switch.close()
        adopted.adopt(self.source)

    def down(self) -> bool:
        """Remove the lab and everything it created. Return False if there was nothing to remove.

        A bpffs that `up` mounted stays mounted, and adopted containers keep running.
        """
        machine.require_machine()
        if self.in_containers:
            if self.exists():
                self.heal_all()
            self._switch.close()
            return adopted.remove_adoption_links()
        with files.lab_lock("lab down"):
            self._switch.close()
            return builder.remove_all(self.source)

    # ---- processes --------------------------------------------------------------------------

    def spawn(self, where: str, argv: Sequence[str], **popen: Any) -> subprocess.Popen[Any]:
        """Start a process in the network namespace of a host, such as `gw1` or `hafw-gw1`.

        The process keeps the caller's mount namespace. It gets HAFW_CONFIG, and HAFW_NODE on a
        node.
        """
        host = where.removeprefix("hafw-")
        command = [*self.nsenter(host), *argv]
        environment: Mapping[str, str] = popen.pop("env", os.environ)
        popen["env"] = {**environment, **self.environment(host)}
        return subprocess.Popen(command, **popen)

    def nsenter(self, host: str) -> list[str]:
        """Return the command prefix that runs a program in a host's network namespace.

        Raises StateError if the namespace does not exist.
        """
        self._require_host(host)
        return ["nsenter", f"--net={namespace_path(namespace_of(host))}", "--"]

    def environment(self, host: str) -> dict[str, str]:
        """Return the environment variables that `hafwctl` and the daemons need on a host."""
        variables = {"HAFW_CONFIG": str(lab_directory() / "cluster.yaml")}
        if host in self.config.nodes:
            variables["HAFW_NODE"] = host
        return variables

    def pids(self, node: str) -> dict[str, int]:
        """Return the PIDs of a node's running daemons, by daemon name."""
        paths = self.paths(node)
        inode = namespace_inode(namespace_of(node))
        found = {}
        for daemon in DAEMONS:
            pid = running_pid(paths, daemon)
            if pid is not None and _in_namespace(pid, inode):
                found[daemon] = pid
        return found

    def all_pids(self, node: str) -> list[int]:
        """Return the PIDs of all processes in a node's network namespace."""
        self._require_node(node)
        inode = namespace_inode(namespace_of(node))
        return [] if inode is None else processes_in({inode})

    def hold(self, node: str) -> None:
        """Stop labd from restarting this node's hafwd until `release` is called."""
        self._require_node(node)
        hold_file(node).touch()

    def release(self, node: str) -> None:
        """Let labd restart this node's hafwd again, undoing `hold`."""
        self._require_node(node)
        hold_file(node).unlink(missing_ok=True)

    def start(self, node: str) -> None:
        """Power a node on: labd starts its hafwd within 50 ms.

        The node's directories are marked as the lab's again, in case a test has reinstalled the
        node.
        """
        if self.exists() and not self.in_containers:
            files.create_node_directories(self.paths(node))
            if self.routing.kind != "static":
                bgp.start(self.routing.kind, self.config, node)
        self.release(node)

    def power_off(self, node: str) -> None:
        """Kill a node's processes and erase its kernel state, as a power cut would.

        This removes its conntrack and neighbour entries, hafw's nftables tables, virtual MAC
        interfaces, BPF pins and run directory. The era and the keys stay on disk. The node stays
        off until `start`. Call `silence` first to cut its traffic at a precise time.
        """
        paths = self.paths(node)
        self.hold(node)
        namespace = namespace_of(node)
        if namespace_inode(namespace) is None:
            raise StateError(f"there is no namespace {namespace}; is the lab up?")
        kill_all_in([namespace])
        wipe.clear_kernel_state(namespace)
        if self.config.providers:
            call_in(namespace, lambda: remove_lines(self.config.nodes[node].id))
        wipe.remove_pins(paths)
        shutil.rmtree(paths.run, ignore_errors=True)

    # ---- faults -----------------------------------------------------------------------------

    def silence(
        self, host: str, *, devices: Collection[str] | None = None, direction: Direction = "both"
    ) -> int:
        """Drop a host's frames in the switch. Return the CLOCK_BOOTTIME ns just before.

        The ports stay up and keep their forwarding entries. `devices` limits the fault to some
        interfaces, and `direction` to frames `from` or `to` the host. The fault replaces any
        earlier fault of that host.
        """
        return self.fault(host, devices=devices, direction=direction).before_ns

    def fault(
        self, host: str, *, devices: Collection[str] | None = None, direction: Direction = "both"
    ) -> FaultTime:
        """Drop a host's frames like `silence`, and return the times before and after."""
        ports = {port.device: port.port for port in self.topology.host(host).ports}
        chosen = set(ports) if devices is None else set(devices)
        if unknown := chosen - set(ports):
            raise StateError(f"{host} has no device {', '.join(sorted(unknown))}")
        return self._switch.fault(host, sorted(ports[device] for device in chosen), direction)

    def heal(self, host: str) -> int:
        """Stop dropping a host's frames. Return the CLOCK_BOOTTIME ns just after."""
        self._require_host(host)
        return self._switch.heal(host).after_ns

    def heal_all(self) -> None:
        """Stop dropping the frames of every silenced host."""
        for host in sorted(self.silenced()):
            self._switch.heal(host)

    def silenced(self) -> frozenset[str]:
        """Return the hosts whose frames the switch is currently dropping."""
        return self._switch.faults()

    # ---- readiness and status ---------------------------------------------------------------

    def wait_ready(
        self, timeout_s: float, show: Callable[[list[str]], None] = lambda _: None
    ) -> None:
        """Wait until every group has exactly one ACTIVE node and its other candidates are synced.

        Sync is not required in a lab built without it. `show` receives what is still missing. The
        timeout counts only idle CPU time. Raises StateError on timeout. The first wait after `up`
        also fails if a daemon keeps crashing; later crashes may be the work of a drill.
        """
        state = self.state()
        if state is None or not state.complete:
            raise StateError("there is no lab; `hafwctl lab up` first")
        if state.bare:
            raise StateError("this lab is bare: it has no daemons that could become ready")
        patience = IdleTimeout(timeout_s)
        is_new = self._is_new
        self._is_new = False
        while missing := self._not_ready(state):
            if is_new and (crash := find_crash_loop(state.nodes)):
                raise StateError(crash)
            if patience.is_over:
                raise StateError(
                    f"the lab is up but was not ready after {patience.waited_s:.3g} s: "
                    f"{'; '.join(missing)} (logs: {lab_directory()}/*.hafwd.log)"
                )
            show(missing)
            time.sleep(READY_POLL_S)

    def _not_ready(self, state: LabState) -> list[str]:
        """Return why the cluster is not ready, or else why its routing daemons are not."""
        missing = not_ready(self.config, with_sync="sync" not in state.without)
        if missing or state.routing.kind == "static":
            return missing
        return bgp.not_ready(state.routing.router_kind, self.config)

    def status(self) -> dict[str, Any]:
        """Return the lab's status for `hafwctl lab status`. The keys are a stable interface."""
        state = self.state()
        if state is None:
            return {"up": False, "problems": [], "hosts": {}, "bridges": {}}
        problems = self.problems()
        plan = self.topology
        whole = all(namespace_inode(name) is not None for name in plan.namespaces)
        silenced = self.silenced() if whole else frozenset()
        switch = topology.links_of(namespace_of(SWITCH)) if whole else {}
        return {
            "up": state.complete and not problems,
            "bare": state.bare,
            "in_containers": self.in_containers,
            "without": list(state.without),
            "source": state.source,
            "config": str(lab_directory() / "cluster.yaml"),
            "heartbeat_ms": self.config.lease.heartbeat_ms,
            "lease_ms": self.config.lease.base_ms,
            "is_tuned": self.config.tunes_lease,
            "labd": labd.running_labd(),
            "problems": problems,
            "hosts": {
                host.name: self._host_status(host.name, host.name in silenced)
                for host in plan.hosts
            },
            "bridges": {
                bridge: {
                    name: link["up"] and link["carrier"]
                    for name, link in sorted(switch.items())
                    if link["master"] == self._bridge_prefix + bridge
                }
                for bridge in plan.bridges
            },
        }

    def _host_status(self, host: str, silenced: bool) -> dict[str, Any]:
        """Return one host's part of the status: namespace, role, links and daemons."""
        namespace = namespace_of(host)
        exists = namespace_inode(namespace) is not None
        node = self.config.nodes.get(host)
        status: dict[str, Any] = {
            "namespace": namespace,
            "role": node.role if node else "router" if host in self.topology.routers else host,
            "silenced": silenced,
            "links": topology.links_of(namespace) if exists else {},
        }
        if node is not None:
            pids = self.pids(host)
            expected = DAEMONS if node.role == "gateway" else ("hafwd", "leased", "raftd")
            status["held"] = hold_file(host).exists()
            status["processes"] = {daemon: pids.get(daemon) for daemon in expected}
        return status

    def close(self) -> None:
        """Release the handle on the switch's namespace. `down` does this too."""
        self._switch.close()

    def _require_node(self, node: str) -> None:
        """Raise StateError unless the lab has a node of this name."""
        if node not in self.config.nodes:
            raise StateError(
                f"the lab has no node {node}; there are {', '.join(self.config.nodes)}"
            )

    def _require_host(self, host: str) -> None:
        """Raise StateError unless the lab has a host of this name and its namespace exists."""
        if host != SWITCH:
            self.topology.host(host)
        if namespace_inode(namespace_of(host)) is None:
            raise StateError(f"there is no namespace {namespace_of(host)}; `hafwctl lab up` first")


@contextmanager
def routed_lab(gateways: int = 2, *, shards: bool = False) -> Iterator[Lab]:
    """Yield a routed lab of this size, not yet up. Its source files last for the block."""
    if gateways == 2 and not shards:
        yield Lab(routed_config_file())
        return
    with tempfile.TemporaryDirectory(prefix="hafw-lab-") as folder:
        for file, text in routed_lab_files(Path(folder), gateways, shards=shards).items():
            file.write_text(text)
        label = f"--routed --gateways {gateways}{' --shards' if shards else ''}"
        yield Lab(Path(folder, "cluster.yaml"), label=label)


def _in_namespace(pid: int, inode: int | None) -> bool:
    """Return True if the process is in the network namespace with this inode."""
    try:
        return inode is not None and os.stat(f"/proc/{pid}/ns/net").st_ino == inode
    except OSError:
        return False


# ---- Check whether the lab's cluster is ready by querying each daemon's socket ------------------


def not_ready(config: ClusterConfig, *, with_sync: bool) -> list[str]:
    """Return the reasons why the cluster is not ready; empty if it is.

    Every node must know a Raft leader and be past the wait before its first vote. Every group must
    have exactly one ACTIVE node. If `with_sync` is set, every other candidate must be synced, and
    the ACTIVE node must know that.
    """
    leased: dict[str, LeasedStatus] = {}
    syncd: dict[str, SyncdStatus] = {}
    missing = []
    for name, node in config.nodes.items():
        client = LocalClient(NodePaths(name))
        if not NodePaths(name).run.exists():
            missing.append(f"{name}: its hafwd has not started")
            continue
        # hafw-leased may answer only at its next heartbeat.
        lease_answer = client.ask_leased(ASK_S + config.lease.heartbeat_ms / 1e3)
        if isinstance(lease_answer, Unavailable):
            missing.append(f"{name}: {lease_answer.reason}")
        else:
            leased[name] = lease_answer
            if lease_answer.now_ns < lease_answer.votes_from_ns:
                missing.append(f"{name}: it may not vote yet")
        raft = RaftClient(NodePaths(name)).status(ASK_S)
        if isinstance(raft, Unavailable):
            missing.append(f"{name}: {raft.reason}")
        elif raft.read_only:
            missing.append(f"{name}: it knows no Raft leader")
        if not with_sync or node.role == "witness":
            continue
        sync_answer = client.ask_syncd(ASK_S)
        if isinstance(sync_answer, Unavailable):
            missing.append(f"{name}: {sync_answer.reason}")
        else:
            syncd[name] = sync_answer
    missing += _unheard_voters(config, leased)
    for name, group in config.groups.items():
        missing += _group(config, name, group, leased, syncd, with_sync)
    return missing


def _unheard_voters(config: ClusterConfig, leased: dict[str, LeasedStatus]) -> list[str]:
    """Return a reason for each voter whose last heartbeat at a peer says that it does not vote."""
    voting = {config.nodes[name].id: name for name, status in leased.items() if status.may_vote}
    return [
        f"{name}: it does not know yet that {voting[peer.node_id]} votes"
        for name, status in leased.items()
        for peer in status.peers
        if peer.alive and not peer.votes and peer.node_id in voting
    ]


def _group(
    config: ClusterConfig, name: str, group: GroupConfig,
    leased: dict[str, LeasedStatus], syncd: dict[str, SyncdStatus], with_sync: bool,
) -> list[str]:  # fmt: skip
    """Return the reasons why one group is not ready: its ACTIVE node or an unsynced candidate."""
    active = [
        node
        for node in group.order
        if node in leased and any(g.group == group.index and g.active for g in leased[node].groups)
    ]
    if len(active) != 1:
        return [f"group {name}: ACTIVE on {', '.join(active) or 'no node'}"]
    if not with_sync:
        return []
    heard = {peer.node_id: peer for peer in leased[active[0]].peers}
    holder_id = config.nodes[active[0]].id
    missing = []
    for node in group.order:
        if node in active or node not in syncd:
            continue
        own = next((g for g in syncd[node].groups if g.group == group.index), None)
        if own is None or not own.synced:
            reason = own.reason if own is not None else "it does not know the group"
            missing.append(f"group {name}: {node} is not synced ({reason})")
            continue
        if own.holder_id != holder_id:
            # After a cut, a node reports its old sync state until it learns the new holder.
            missing.append(f"group {name}: {node} does not know yet that {active[0]} is ACTIVE")
            continue
        peer = heard.get(config.nodes[node].id)
        if peer is None or not peer.alive or not peer.synced.get(group.index, False):
            missing.append(f"group {name}: {active[0]} does not know yet that {node} is synced")
    return missing
