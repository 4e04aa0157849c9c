"""Two gateways and a witness that agree on revisions, in one process and on a fake clock.

The components, the stores and the files are real. The network, Raft, the kernel and the processes
are simulated. Each write to a disk, change of a kernel, request and replacement of hafwd is a
*step*, and a test can have the process killed that is about to take the step with a given number.
"""

import asyncio
import contextvars
import selectors
import shutil
from contextlib import nullcontext
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import msgspec

from hafw.base.errors import HafwError, RefusedError
from hafw.base.paths import NodePaths
from hafw.config.link_addresses import separated_pairs
from hafw.config.load import parse_cluster
from hafw.features.ruleset.manager import PolicyManager
from hafw.ledger.cluster_text import starting_text
from hafw.ledger.decisions import content_hash
from hafw.ledger.files import PolicyStore
from hafw.policy.loader.client import PolicyResult
from hafw.policy.schema.addresses import referenced_files
from hafw.policy.sets.clock import ClusterClock
from hafw.policy.sources import Sources
from hafw.revisions.cluster_follower import ClusterFollower
from hafw.revisions.leader import RevisionLeader
from hafw.revisions.manager import RevisionManager
from hafw.revisions.operations import RevisionOperations
from hafw.revisions.result import RevisionResult
from hafw.revisions.service_files import ServiceFiles
from hafw.revisions.undo_restart import UndoRestart
from hafw.revisions.witness import WitnessFollower
from hafw.runtime.channel import PolicyChannel
from hafw.runtime.clients.api import ConfigRequest
from hafw.runtime.component import DevicesChecked
from hafw.runtime.peers import GatewayPeers
from hafw.runtime.worker import WorkerResult
from tests.support.own_lab import FOLDER

OLD = (FOLDER / "cluster.yaml").read_text()
NEW = OLD.replace("192.0.2.254,", "192.0.2.254, 192.0.2.253,") + "# A second VIP.\n"
SLOWER = f"{OLD}lease: {{lease_ms: 500}}\n"
OLD_POLICY = "zones: {lan: [lan], wan: [wan]}\n"
NEW_POLICY = f"{OLD_POLICY}# needs 192.0.2.253\n"
"""A policy loads only if cluster.yaml contains what it needs."""
GATEWAYS = ("gw1", "gw2")
_process = contextvars.ContextVar("process")
_parsed = cache(lambda text: parse_cluster(Path("cluster.yaml"), text))


def current_node():
    """Return the node whose hafwd is running this code."""
    return _process.get().node


class _Silent:
    def __getattr__(self, _):
        return lambda *_, **__: None


class _NoLists:
    hash = ""
    entries = 0
    blocked = 0
    has_timeouts = False
    is_changing = False

    def __init__(self, store):
        self.clock = ClusterClock(store)
        self.spans = {}

    async def set_clock(self, reading, boot_ms, _shift):
        self.clock.set(reading, boot_ms)

    async def forget(self, *, is_urgent):
        pass

    async def refresh(self):
        pass


class _Clock(selectors.SelectSelector):
    """A selector that advances the time instead of waiting."""

    now = 1000.0

    def select(self, timeout=None):
        self.now += timeout + 1e-6
        return []


class _Channel(PolicyChannel):
    has_keys = True

    async def listen(self):
        pass

    async def ask(self, name, request, _timeout_s):
        own = _process.get()
        world = own.node.world
        await asyncio.sleep(0.01)
        if any(word in request[:20] for word in (b"Try", b"Offer")):
            world.step()
        peer = world.nodes[name].process
        if peer is None or peer.node.is_cut or own.node.is_cut:
            return None
        if {own.node.name, name} in map(set, separated_pairs(own.config, peer.config)):
            return None
        task = peer.spawn(peer.peers.channel._dispatch(request))
        await asyncio.wait([task])
        return None if task.cancelled() else task.result()


class _Policy(PolicyManager):
    async def _run_worker(self, file, *options, cluster=None):
        process = _process.get()
        node = process.node
        await asyncio.sleep(0.3)
        if not file.exists():
            return WorkerResult(b"", f"{file} cannot be read")
        sources = Sources(file)
        text = sources.text(sources.policy)
        given = [Path(one[9:]).read_text() for one in options if one.startswith("--config=")]
        result = PolicyResult(ok=True, hash=content_hash(text.encode()))
        if "--pack" in options:
            for name in referenced_files(text.encode()):
                sources.text(name)
            result = PolicyResult(ok=True, hash=PolicyStore(node.paths).stage(sources.packed()))
        elif (
            text.partition("needs ")[2].strip()
            not in (given or [self.running_file.read_text()])[0]
        ):
            result = PolicyResult(ok=False, error="it does not fit cluster.yaml")
        elif "--check" in options and "# a gap" in text and "--no-gaps" not in options:
            node.gap_searches += 1
            result = msgspec.structs.replace(result, new_gaps=("a gap",))
        elif "--check" not in options and text == node.cannot_load:
            result = PolicyResult(ok=False, error="the kernel refuses it")
        elif "--check" not in options:
            node.paths.load_begun.touch()
            node.world.step()
            node.kernel = text, process.text
            node.paths.loaded_pack.write_bytes(sources.packed())
        return WorkerResult(msgspec.json.encode(result), "")


class _Peers(GatewayPeers):
    def heard(self):
        own = _process.get().node
        others = [node for node in own.world.nodes.values() if node is not own]
        return [node.name for node in others if node.has_daemons and not node.is_cut]


class _Manager(RevisionManager):
    def now(self):
        return _process.get().node.uptime_s()

    async def agreed(self):
        own = _process.get().node
        return None if own.is_cut else own.world.raft

    async def propose(self, step, id_):
        world = _process.get().node.world
        world.step()
        if step > world.raft[0]:
            world.raft = step, id_
        world.step()


class Process:
    """One hafwd. It is also the `Switch` of its `ClusterFollower`."""

    def __init__(self, node):
        self.node, self.tasks = node, set()
        self.context = contextvars.copy_context()
        self.context.run(_process.set, self)
        self.context.run(self._build)

    def _build(self):
        node, paths, log = self.node, self.node.paths, _Silent()
        self.text = starting_text(paths, node.file)
        self.config = config = _parsed(self.text)
        if not node.has_daemons:
            node.daemons_run = config
        (running := paths.run / "running.yaml").write_text(self.text)
        self.cluster = ClusterFollower(
            config, node.file, self.text, paths, self, lambda: node.replace(daemons=True), log
        )
        self.policy = _Policy(
            paths, configured=node.policy_file, config_file=node.file, command=[],
            cpus=frozenset(), in_kernel=lambda: node.kernel is not None, running_file=running,
        )  # fmt: skip
        self.peers = peers = _Peers(config, paths)
        store = PolicyStore(paths)
        faults = SimpleNamespace(report=lambda found: setattr(node, "faults", found))
        self.services = ServiceFiles(
            peers, store, self._load_services, faults, log, works=self._works
        )
        self.manager = manager = _Manager(
            peers,
            store,
            self.policy,
            _NoLists(store),
            self._decide,
            self._withhold,
            log,
            self.cluster,
            self.services,
        )
        operations = RevisionOperations(manager, peers, self.policy, None)
        self.leader = RevisionLeader(manager, peers, operations, self.cluster, Restarts(node), log)
        if node.name in GATEWAYS:
            parts = manager.run, self.leader.run, self._load_first_policy, self._poll_raft
            parts += (self.services.run,)
        else:
            parts = (WitnessFollower(self.cluster, peers.channel).run,)
            node.has_daemons = True
        undo = UndoRestart(
            config, node.name, self.cluster, lambda: node.replace(daemons=True), manager.now
        )
        for part in (*parts, undo.run):
            self.spawn(part()).add_done_callback(node.world.ended)

    def spawn(self, coroutine):
        return asyncio.get_running_loop().create_task(coroutine, context=self.context.copy())

    def _decide(self):
        self.node.has_daemons |= self.manager.started and self.policy.in_force

    def _withhold(self, groups):
        if groups:
            self.node.world.withheld.add(self.node.name)

    async def _load_first_policy(self):
        self.manager.on_event(DevicesChecked())
        try:
            if not self.policy.up_to_date():
                await self.policy.load(self.policy.wanted_file)
        except RefusedError:
            pass
        self.policy.decided = True

    async def _load_services(self, contents, _rewritten):
        await asyncio.sleep(0.5)
        for service in self.config.services.values():
            for path in service.paths_in(self.node.loaded):
                self.node.loaded.pop(path, None)
        self.node.loaded.update(contents)
        return {
            name: "the reload has failed" for name in self.config.services if not self._works(name)
        }

    def _works(self, name):
        loaded = self.node.loaded
        files = self.config.services[name].paths_in(loaded)
        return all(loaded.get(path, b"") != self.node.fatal_content for path in files)

    async def _poll_raft(self):
        while True:
            await asyncio.sleep(1)
            if agreed := await self.manager.agreed():
                self.manager._exchange.raft_step = agreed[0]
                await self.manager.gateway.learn_agreed(*agreed)

    @property
    def waiting_for(self):
        is_loaded = self.node.name not in GATEWAYS or self.policy.up_to_date()
        return "" if is_loaded else "the policy"

    @property
    def needs_restart(self):
        return self.node.daemons_run.lease != self.config.lease

    async def problems(self, _new, **_):
        return self.node.problems

    def request(self):
        self.node.world.step()
        assert starting_text(self.node.paths, self.node.file) != self.text
        self.node.replace(daemons=False)


class Node:
    """One machine, with its files, its kernel, its daemons and its hafwd."""

    def __init__(self, world, name, directory):
        self.world, self.name, self.paths = world, name, NodePaths(name)
        self.file, self.policy_file = directory / "cluster.yaml", directory / "policy.yaml"
        directory.mkdir()
        self.edit(world.first_text, OLD_POLICY if name in GATEWAYS else None)
        self.process = self.kernel = self.daemons_run = self.cannot_load = self.roll = None
        self.has_daemons = self.is_cut = False
        self.loaded = {}
        """The contents that the services have loaded. They fail to load `fatal_content`."""
        self.fatal_content = None
        self.faults = []
        self.gap_searches = 0
        self.problems, self.booted_at = [], world.clock.now

    def edit(self, cluster=None, policy=None):
        for file, text in ((self.file, cluster), (self.policy_file, policy)):
            if text is not None:
                file.write_text(text)

    def uptime_s(self):
        return self.world.clock.now - self.booted_at

    def start(self):
        if self.process is None:
            self.paths.run.mkdir(parents=True, exist_ok=True)
            self.world.starting = True
            self.process = Process(self)
            self.world.starting = False

    def stop(self, *, daemons=False, power=False):
        if self.process:
            process, self.process = self.process, None
            for task in list(process.tasks):
                task.cancel()
        if daemons or power:
            self.has_daemons = False
        if power:
            self.kernel, self.roll, self.booted_at = None, None, self.world.clock.now
            shutil.rmtree(self.paths.run)
            self.loaded = {}

    def replace(self, *, daemons):
        self.stop(daemons=daemons)
        self.world.later(1, self.start)


class Restarts:
    """The rolling restarts that a gateway leads. They outlive its hafwd, but not its power."""

    def __init__(self, node):
        self.node = node

    @property
    def roll(self):
        return self.node.roll

    async def start(self, nodes, *, why, key="", dry_run=False, new=None):
        if any(node.is_cut or not node.process for node in self.node.world.nodes.values()):
            raise RefusedError("a node does not answer")
        if self.roll and self.roll.state == "running":
            raise RefusedError("a rolling restart is under way")
        if not dry_run:
            self.node.world.rolls[key] = why
            self.node.roll = SimpleNamespace(key=key, state="running", error="")
            self.node.world.later(1, lambda roll=self.roll: self._go_on(roll, nodes))
        return SimpleNamespace(pending=sorted(nodes, reverse=True))

    def _go_on(self, roll, names):
        world = self.node.world
        if roll.error:
            roll.state = "failed"
        elif roll is self.roll and names:
            world.nodes[names[0]].replace(daemons=True)
            world.later(5, lambda: self._go_on(roll, names[1:]))
        else:
            roll.state = "done"


class World:
    """The cluster, with its clock and its Raft."""

    def __init__(self, directory, monkeypatch, cluster=OLD):
        self.first_text = cluster
        self.clock = _Clock()
        self.loop = asyncio.SelectorEventLoop(self.clock)
        self.loop.time = lambda: self.clock.now
        self.loop.set_task_factory(self._make_task)
        self.raft, self.steps, self.kill_at, self.killed = (0, ""), 0, None, None
        self.power, self.starting = False, False
        self.rolls, self.withheld, self.errors = {}, set(), []
        directory.mkdir(exist_ok=True)
        for root in ("RUN", "LIB", "ETC"):
            monkeypatch.setenv(f"HAFW_{root}_ROOT", str(directory / root))
        self._patch(monkeypatch)
        self.nodes = {name: Node(self, name, directory / name) for name in (*GATEWAYS, "wit")}
        self.gw1, self.gw2, self.wit = self.nodes.values()
        for node in self.nodes.values():
            self.later(0, node.start)
        self.run(2)

    def _patch(self, monkeypatch):
        async def in_this_thread(function, *arguments, **options):
            await asyncio.sleep(0)
            return function(*arguments, **options)

        def write(path, content, *, mode):
            self.step()
            path.write_bytes(content)
            path.chmod(mode)

        def running_pid(paths, daemon):
            node = self.nodes[paths.node]
            return 1 if (node.process if daemon == "hafwd" else node.has_daemons) else None

        def recorded_config(paths, _daemon):
            process = self.nodes[paths.node].process
            return process and process.config

        def run_without_hafwd(coroutine):
            return self.loop.run_until_complete(coroutine)

        def policy_without_hafwd(paths, **options):
            _process.set(SimpleNamespace(node=self.nodes[paths.node], tasks=set()))
            return _Policy(paths, **options)

        def parse(file, text):
            try:
                return _parsed(text)
            except HafwError:
                return parse_cluster(file, text)

        def uptime_s(_clock):
            process = _process.get(None)  # hafwctl runs outside of any hafwd.
            return (process.node if process else self.gw1).uptime_s()

        node = "hafw.features.ruleset"
        revision = "hafw.revisions"
        store = "hafw.ledger"
        for name in ("boot_ms", "system_ms"):
            monkeypatch.setattr(f"hafw.kernel.clock.{name}", lambda: int(1e3 * self.clock.now))
        clock = SimpleNamespace(CLOCK_BOOTTIME=0, clock_gettime=uptime_s)

        async def run_module(_policy, module, *_, **__):
            return WorkerResult(b'{"rows": []}' if "preview" in module else b"0", "")

        for targets, value in (
            ("asyncio.to_thread", in_this_thread),
            ("hafw.runtime.component.until_tick_s", lambda: 1 - self.clock.now % 1),
            (f"{revision}.manager.START_POLL_S", 0.2),
            ("hafw.runtime.peers.PolicyChannel", _Channel),
            (f"{node}.manager.LocalClient {revision}.manager.RaftClient", lambda _: None),
            (f"{node}.manager._compiler_hash", bytes),
            (f"{node}.manager.referenced_files", lambda _: []),
            (f"{node}.manager.PolicyManager.run_module", run_module),
            (f"{store}.cluster_text.time", clock),
            (f"{store}.cluster_text.running_pid", running_pid),
            (f"{revision}.cluster_follower.running_pid {revision}.local.running_pid", running_pid),
            (f"{revision}.local.recorded_config", recorded_config),
            (f"{revision}.without_hafwd.asyncio", SimpleNamespace(run=run_without_hafwd)),
            (f"{revision}.without_hafwd.node_namespace", lambda *_: nullcontext()),
            (f"{revision}.without_hafwd.missing_features", lambda *_, **__: []),
            (f"{revision}.without_hafwd.PolicyManager", policy_without_hafwd),
            (f"{revision}.without_hafwd.RevisionManager", _Manager),
            (f"{store}.files.fsync_directory", lambda _: None),
            (f"{revision}.policy_files.fsync_directory", lambda _: None),
            (f"{store}.files.write_atomically {revision}.policy_files.write_atomically", write),
            (f"{node}.manager.write_atomically", write),
            (f"{revision}.cluster_follower.parse_cluster", parse),
            (f"{revision}.leader.parse_cluster {revision}.drafts.parse_cluster", parse),
            (f"{revision}.pipeline.parse_cluster", parse),
            (f"{revision}.risks.ssh_logins", lambda _: []),
        ):  # fmt: skip
            for target in targets.split():
                monkeypatch.setattr(target, value)

    def _make_task(self, loop, coroutine, context=None, **more):
        task = asyncio.Task(coroutine, loop=loop, context=context, **more)
        if process := (context.get(_process) if context else _process.get(None)):
            process.tasks.add(task)
            task.add_done_callback(process.tasks.discard)
        return task

    def ended(self, task):
        if not task.cancelled() and task.exception():
            self.errors.append(task.exception())

    def later(self, seconds, function):
        self.loop.call_later(seconds, function, context=contextvars.Context())

    def step(self):
        """Count a step of the current process, or end that process instead."""
        process = _process.get(None)
        if self.starting or not isinstance(process, Process):
            return
        if process.node.process is process:
            self.steps += 1
            if self.steps != self.kill_at:
                return
            self.killed = process.node.name
            process.node.stop(power=self.power)
            self.later(3, process.node.start)
        raise asyncio.CancelledError

    def run(self, seconds):
        self.loop.run_until_complete(asyncio.sleep(seconds))
        if self.errors:
            raise self.errors[0]

    def _finish(self, node, coroutine):
        """Run a request in a hafwd. Return its result, or None if that hafwd has ended."""
        task = self.loop.create_task(coroutine, context=node.process.context.copy())
        self.loop.run_until_complete(asyncio.wait([task]))
        return None if task.cancelled() else task.result()

    def config(self, node, verb, *, accepts_risks=True, **how):
        """Send a request as `hafwctl config VERB --yes` does, but do not wait for the nodes."""
        how = {"file": str(node.file), "may_restart": True} | how
        result = self._finish(node, node.process.leader.handle(ConfigRequest(verb, **how)))
        result = result and msgspec.convert(result, RevisionResult)
        if result and result.risks and accepts_risks and not how.get("dry_run"):
            return self.config(node, verb, accepts_risks=False, accepted=result.risks, **how)
        return result

    def apply_policy(self, node, **how):
        """Apply a policy file, and wait as hafwctl does."""
        result = self.config(node, "apply", file=str(node.policy_file), is_policy=True, **how)
        progress = result and result.decided
        while progress:
            progress = node.process and self.config(node, "progress")
            progress = progress and progress.leading
        return result

    def in_force(self):
        """Return the one cluster.yaml and policy that all nodes run, or fail."""
        text = self.gw1.process.cluster.record.text
        for node in self.nodes.values():
            assert node.has_daemons, f"{node.name} is down"
            assert (
                node.process.cluster._config.groups["main"].vips
                == _parsed(text).groups["main"].vips
            )
            assert node.daemons_run.lease == _parsed(text).lease, f"{node.name} needs a restart"
        kernels = {
            (node.kernel[0], repr(_parsed(node.kernel[1]))) for node in (self.gw1, self.gw2)
        }
        assert kernels == {(self.gw1.kernel[0], repr(_parsed(text)))}
        return text, self.gw1.kernel[0]

    def close(self):
        for node in self.nodes.values():
            node.stop()
        self.loop.run_until_complete(asyncio.sleep(0.01))
        self.loop.close()
