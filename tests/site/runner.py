"""Run a plan on real daemons: carry out each step as an operator would, and check the result."""

import itertools
import json
import re
import shutil
import signal
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from cluster.lease.move_budget import WINDOW_VARIABLE
from hafw.lab.machine import CONNTRACK_MAX, require_machine
from hafw.lab.timeouts import IdleTimeout, wait_until
from tests.site import bgp, checker, curfew, excuses, moves, promise
from tests.site.checker import BOUNDS_S, BrokenRuleError, Finding
from tests.site.devices import Devices
from tests.site.features import (
    PASSWORD,
    PASSWORD_FILE,
    SERVICE,
    changed_by,
    cluster_text,
    features_in,
    files_of,
    policy_texts,
    proxy_text,
)
from tests.site.model import PROVIDER, State
from tests.site.network import COMMAND_S, PROGRAMS, Network
from tests.site.outages import FAILOVER_S, LEASE_END_S, SELF_TEST_S, check_outages, routers_s
from tests.site.partitions import Partition
from tests.site.paths import FORGED, LINE, VIP, prefixes
from tests.site.plan import Plan, states_of
from tests.site.provider import SHORT_LEASE_S
from tests.site.routers import Routers
from tests.site.services import Services
from tests.site.steps import KINDS
from tests.site.surroundings import Surroundings
from tests.site.traffic import Traffic
from tests.site.troubles import Trouble
from tests.site.way_out import own_source
from tests.site.wire import ArpInspection, CleartextTap, Wire
from tests.support import earlier_release
from tests.support.paths import ROOT
from tests.support.waiting import wait_for

BUILD = ROOT / "build" / "site-test"
START_S = 10
"""The time that a step gets in addition if it boots a machine."""
PROGRESS_S = 8
STATUS_PAUSE_S = 0.3
"""The pause before `status` is asked again."""
STALE_ALARM_S = 4.0
"""How long the status may still show the alarm that a gateway raised while it was ACTIVE."""
WRITE_BACK_S = 5
STRAY_S = 0.4
UNROUTED_S = 1
FLAP_S = 6
"""How long a failing check may take to move the group, before that counts as held back."""
TRIAL_S = 2
REVISION_TRIAL_S = 8
DRAFT_CODES = frozenset({"cluster_file_edited", "cluster_file_invalid"})
FREEZE_S = FAILOVER_S + 1
DROPS_SHOWN_S = 30
"""How long `status` remembers that a full table has dropped packets."""
NEVER_SYNCED_MARK = 0x3F0000
CROWD_ADDRESS = "198.18.0.9"
NOTICE_S_MAX = 40
"""How long a busy machine may take to withdraw the promise."""
DRAIN_S = 10
"""How long a drain may wait if it is allowed to fail."""
HOLD_S = 3
"""How long the site must keep working after the last step."""


class Failure(NamedTuple):
    """The broken rules of a run, and its plan up to the step that broke them."""

    plan: Plan
    findings: list[Finding]

    @property
    def rule(self):
        return self.findings[0].rule


def run(plan, logs, say=lambda _text: None):
    """Run a plan, and return its Failure or None. After a failure, `logs` has the nodes' files."""
    require_machine()
    curfew.MOMENT.reset()
    state, done = State(plan.features), []
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="hafw-site-")))
        programs = PROGRAMS
        if plan.steps[:1] == (("upgrade",),):
            programs = earlier_release.install(folder / "release")
        site = Site(Network(state, folder, programs), stack, say, moves.window_s(plan))
        began = time.monotonic()
        try:
            site.start(state)
            say(f"{time.monotonic() - began:5.1f} s  started, {site.describe()}")
            for step, before, during, state in states_of(plan):
                done.append(step)
                site.take_step(step, before, during, state)
                say(f"{time.monotonic() - began:5.1f} s  {' '.join(step)}: {site.describe()}")
            site.hold(state)
        except BrokenRuleError as error:
            site.save(logs)
            return Failure(Plan(plan.features, tuple(done)), list(error.args))
    return None


def _write(folder, texts):
    for name, text in texts.items():
        (folder / name).write_text(text)


def _draft_texts(features, edit, saved):
    """Return edited versions of a node's `saved` files. Only those of a trial are harmless."""
    if edit == "half-typed":
        return {name: saved[name][: len(saved[name]) // 2] + "\n: [\n" for name in saved}
    files = files_of(features)
    files.cluster.setdefault("metrics", {})["rules_max"] = 77
    texts = {"cluster.yaml": json.dumps(files.cluster, indent=1) + "\n"}
    if edit == "unapplied" and "policy.yaml" in saved:
        files.add_rule("any", "any", "accept")
        texts["policy.yaml"] = json.dumps(files.policy)
    return texts


class Site:
    """The running site, and the procedures of the manual that the steps use."""

    def __init__(self, network, stack, say, window_s=moves.WINDOW_S):
        self.network = network
        self.surroundings = Surroundings(self)
        self.services = Services(self)
        self._stack, self._say = stack, say
        self._machines = network.machines
        self.traffic = self._seen = self._routers = self._cleartext = self._inspection = None
        self._deaf_gateways = []
        self._devices = None
        self._blocked = frozenset()
        self._has_booted = self._is_hung_up = False
        self.expected_codes = frozenset()
        self._move_log = moves.MoveLog(window_s)
        for machine in self._machines.values():
            machine.environment[WINDOW_VARIABLE] = str(window_s)

    def start(self, state):
        self._stack.callback(self.network.close)
        self.network.build()
        self.network.follow(state)
        if "devices" in state.features:
            self._devices = Devices(self._stack)
            self._devices.follow(state)
        gateways = [self._machines[name] for name in state.gateways]
        self._cleartext = CleartextTap()
        self._stack.callback(self._cleartext.close)
        self._inspection = ArpInspection(gateways)
        self._stack.callback(self._inspection.close)
        wire = Wire(state)
        self._stack.callback(wire.close)

        def poll():
            self._move_log.sample(self.traffic.holders(), time.monotonic())
            return wire.poll()

        self.traffic = Traffic(gateways, state, poll)
        self._stack.callback(self.traffic.close)
        self.traffic.begin_step(state.usable, kept=())
        self.traffic.start()
        if state.routed_segments:
            self._routers = Routers(self.network, state, self.traffic.holders)
            self._routers.start()
            self._stack.callback(self._routers.close)
        self.create_keys()
        for name, machine in self._machines.items():
            self.write_files(name, state.features)
            if name != "wit":
                self.services.write(name, proxy_text(state.edition))
            if name != "wit" and state.has_pppoe:
                machine.path_of(PASSWORD_FILE).touch(0o600)
                machine.path_of(PASSWORD_FILE).write_text(f"{PASSWORD}\n")
            machine.start_hafwd()
        self.await_holder(state.gateways, BOUNDS_S["holder"] + START_S)
        if "provider-dhcp" in state.features:
            self.await_lease(state, 4)
        if state.has_pppoe:
            self.network.provider.await_session(state.lease)
        self.network.connect_branch()  # It would repeat its first handshake only after 5 s.
        permitted = state.allowed.union(FORGED.probes)  # The prefix is not known at first.
        if "services" in state.features or state.has_pppoe:  # Setup would apply their files too.
            self.expected_codes = frozenset({"service_file_edited"})
            self.settle(state, permitted, time.monotonic(), START_S)
            self.hafwctl("gw1", "config", "apply", "--yes")
            self.expected_codes = frozenset()
        self.settle(state, permitted, time.monotonic(), START_S)
        self.traffic.end_step()

    def create_keys(self):
        self.hafwctl("gw1", "key", "init")
        keys = self._machines["gw1"].etc / "gw1"
        for name, machine in self._machines.items():
            if name != "gw1":
                skipped = shutil.ignore_patterns("sync.key") if name == "wit" else None
                shutil.copytree(keys, machine.etc / name, ignore=skipped)

    @property
    def active(self):
        """The holder of each group when the site last settled."""
        return self._seen.active

    def backup(self, state):
        return next(name for name in state.present_gateways if name != self.active.get("main"))

    def take_step(self, step, before, during, after):
        name, *arguments = step
        earlier_moves = len(self._move_log.moves)
        with self.checked_change(
            (before, during, after),
            KINDS[name].outage_s(before, self.active, *arguments),
            lapsed=excuses.cannot_renew(step),
            late_dialler=excuses.cannot_dial(step),
            has_no_room=excuses.has_no_room(step, self.active),
            is_refused=excuses.is_refused(step),
        ):
            KINDS[name].carry_out(self, before, *arguments)
        chosen = moves.chosen_moves(step, before, self._move_log.moves[earlier_moves:])
        chosen += self._observe_failback(after)
        if findings := self._move_log.check(chosen):
            raise BrokenRuleError(*findings)

    def _observe_failback(self, state):
        """Let hafw make a failback that is due, which would disturb the next step. Return it."""
        main = state.groups.get("main", {})
        if (
            state.faults
            or "preempt_after_s" not in main
            or self.active["main"] == main["order"][0]
        ):
            return []
        earlier_moves = len(self._move_log.moves)
        bound_s = BOUNDS_S["holder"] + self._move_log.window_s
        wait_until(bound_s, partial(self._has_left, self.active["main"]), most_s=2 * bound_s)
        self.settle(state, state.allowed, time.monotonic())
        return [] if state.routed_segments else self._move_log.moves[earlier_moves:]

    @contextmanager
    def checked_change(
        self,
        states,
        bound_s,
        *,
        lapsed=None,
        late_dialler=None,
        has_no_room=False,
        is_refused=False,
    ):
        """Check all rules for a block that takes the site through three states."""
        before, during, after = states
        earlier = self._seen
        is_lost = excuses.has_lost_all_copies(during) or excuses.has_lost_all_copies(after)
        kept = set() if is_lost else set(after.usable)
        leased = after.with_fault("expire", PROVIDER, LINE.segment) if is_refused else after
        for probe, connection in earlier.connections.items():
            if excuses.has_lost_its_address(leased, connection):
                kept.discard(probe)
        self.traffic.begin_step(after.usable, kept, refused=after.refused)
        self._has_booted = self._is_hung_up = False
        yield
        permitted = before.allowed | during.allowed | after.allowed
        if excuses.has_to_learn_the_prefix(states):
            permitted = permitted.union(FORGED.probes)
        self.settle(after, permitted, time.monotonic(), START_S * self._has_booted)
        if self._routers and self._routers.admit():
            self.settle(after, permitted, time.monotonic())
        outages_s = self.traffic.outages_s()
        if has_no_room:
            outages_s = {key: outage_s for key, outage_s in outages_s.items() if key[1]}
        seen = replace(self._seen, outages_s=outages_s)
        if findings := check_outages(bound_s, states, earlier, seen, lapsed, late_dialler):
            raise BrokenRuleError(*findings)
        self.network.forget_floods()
        self.traffic.end_step()
        self.traffic.begin_step(after.usable, after.usable)  # An enclosing step goes on.

    def follow(self, state):
        """Give the network and the routers the faults of a state, and boot what is to run."""
        self._deaf_gateways = [name for name in state.gateways if state.has("deaf", name)]
        for machine in self.network.follow(state):
            machine.start_hafwd()
            self._has_booted = True
        if self._routers:
            self._routers.follow(state)
        if self._devices:
            self._devices.follow(state)

    def hold(self, state):
        """Require that the site keeps working after the last step."""
        self.traffic.begin_step(state.usable, kept=state.usable)
        self.settle(state, state.allowed, time.monotonic() + HOLD_S)

    def settle(self, state, permitted, since, extra_s=0):
        """Wait until no rule is broken. Raises BrokenRuleError if one stays broken."""
        extra_s += self._move_log.pause_s(time.monotonic())
        timeouts = {rule: IdleTimeout(s + extra_s) for rule, s in BOUNDS_S.items() if s}
        progress_at = time.monotonic() + PROGRESS_S
        while True:
            seen = self._observe(state, since)
            since = time.monotonic() - 0.3
            findings = checker.check_packets(state, seen, permitted)
            if not findings and (findings := self._check_status(state, seen)):
                time.sleep(STATUS_PAUSE_S)
            if not findings:
                # Packets are observed again, because the site may have changed meanwhile.
                again = self._observe(state, since)
                findings = checker.check_packets(state, again, permitted)
                if not findings and again.active == seen.active:
                    break
            late = [at for at in findings if at.rule not in timeouts or timeouts[at.rule].is_over]
            if late:
                raise BrokenRuleError(*late, *(at for at in findings if at not in late))
            if findings and time.monotonic() > progress_at:
                progress_at = time.monotonic() + PROGRESS_S
                self._say(f"         waiting: {findings[0].text} ({len(findings)} in all)")
        self._seen = again
        self._blocked = frozenset(device.name for device in state.devices if device.is_blocked)

    def _observe(self, state, since):
        """Return what the hosts, the gates and the provider have seen."""
        seen = self.traffic.observe(since)
        if self._devices:
            arrived, answered = self._devices.probe()
            seen = replace(
                seen,
                devices_arrived=arrived,
                devices_answered=answered,
                blocked_earlier=self._blocked,
            )
        network = self.network
        macs = network.line_macs()
        if excuses.may_be_flooded(state, network.changed_line_ports, self.traffic.step_holders()):
            macs.pop("flooded", None)
        return replace(
            seen,
            line_macs=frozenset().union(*macs.values()),
            preferred=network.preferred(),
            dialled=network.dialled(),
            is_hung_up=self._is_hung_up,
            cleartext=self._cleartext.destinations(),
            busiest_arp=self._inspection.busiest() if self._inspection else {},
        )

    def _check_status(self, state, seen, check=checker.check_status):
        if "bgp" in state.features and (
            unsettled := bgp.unsettled_sessions(state, self.network.bgp_control)
        ):
            return [Finding("redundancy", f"the BGP sessions of {unsettled} have not settled")]
        gateways = state.present_gateways
        serving = gateways if "services" in state.features else ()
        copies = {name: self.services.copy_on(name) for name in serving}
        with ThreadPoolExecutor() as pool:
            statuses = dict(zip(gateways, pool.map(self.status, gateways), strict=True))
        if silent := [name for name, status in statuses.items() if status is None]:
            return [Finding("redundancy", f"{name} has no status") for name in silent]
        is_merging = checker.awaits_merge(statuses)
        for status in statuses.values():
            rows = status["problems"]
            status["problems"] = [row for row in rows if row["code"] not in self.expected_codes]
        findings = check(state, seen, statuses)
        if copies != {name: self.services.copy_on(name) for name in serving}:
            findings.append(Finding("services", "the copies have changed during the status"))
        elif serving:
            findings += checker.check_services(state, statuses, copies, is_merging=is_merging)
        backups = state.backups_behind(seen.active.get("main"))
        sources = {
            (name, family): own_source(self._machines[name], family)
            for name, family in itertools.product(backups, state.line_families)
        }
        findings += checker.check_ways_out(state, sources)
        return findings

    def status(self, node):
        status = json.loads(self._machines[node].ask("status") or "null")
        return None if status is None or "error" in status else status

    def timers(self, node):
        return json.loads(self._machines[node].ask("timers"))

    def describe(self):
        active = ", ".join(f"{group} on {node}" for group, node in self._seen.active.items())
        old = sum(each.is_moving for each in self._seen.connections.values())
        return f"{active or 'no holder'}; {len(self._seen.answered)} probes, {old} connections"

    def save(self, logs):
        """Copy each node's files, logs, status and routes to a directory."""
        shutil.rmtree(logs, ignore_errors=True)
        if self.network.provider:
            self.network.provider.save(logs / "provider")
        for name, machine in self._machines.items():
            shutil.copytree(
                machine.folder, logs / name, ignore=shutil.ignore_patterns("*.key", "ballast")
            )
            if machine.pid is not None:
                script = (
                    f"{machine.programs}/hafwctl status -v; ip address; ip rule; ip -6 rule;"
                    "ip route show table all; ip neighbour; nft list ruleset; conntrack -L -p tcp"
                )
                state = machine.run("sh", "-c", script, check=False).stdout
                _write(logs / name, {"state.txt": state})

    # ---- promises -------------------------------------------------------------------------------

    def promisers(self, state):
        """Return the status of each gateway which says that any one loss would be survived."""
        statuses = {name: self.status(name) for name in state.present_gateways}
        return {name: status for name, status in statuses.items() if status["survives_any_loss"]}

    def lose(self, state, loss, is_informed=None):
        """Remove a part of the site for a moment, if a gateway promises that this is survived.

        A promise counts once `is_informed` accepts the status, or has had its time to do so.
        """
        is_informed = is_informed or partial(checker.names_all_faults, state)
        timeout = IdleTimeout(BOUNDS_S["true-cause"], NOTICE_S_MAX)
        while promisers := self.promisers(state):
            if timeout.is_over or all(map(is_informed, promisers.values())):
                break
            time.sleep(1)
        else:
            self._say("         status makes no promise")
            return
        timers = self.timers(min(promisers))
        bound_s = promise.promised_s(timers, state, self.traffic.holders(), loss)
        if bound_s is None:
            raise BrokenRuleError(Finding("promise", "status promises what timers denies"))
        working = promise.working_traffic(state, self._seen, [loss.network])
        self.traffic.forget_outages()
        self.follow(state.with_fault(*loss))
        self._require_survival(state, working, bound_s)
        self.follow(state)

    def retire(self, state, gateway, *, must_succeed):
        """Do what `hafwctl node drain && reboot` does, and bring the gateway back into service."""
        self._await_notice(state, gateway)
        options = [] if must_succeed else ["--wait", DRAIN_S]
        done = self.hafwctl(
            gateway, "node", "drain", gateway, "--yes", *options, check=must_succeed
        )
        if done.returncode:
            self._say(f"         refused: {done.stderr.strip()}")
        else:
            broken = [fault.network for fault in state.failures]
            working = promise.working_traffic(state, self._seen, broken)
            drained = state.with_fault("drain", gateway)
            self.follow(drained.with_fault("off", gateway))
            self._require_survival(state, working, routers_s(state))
            self.follow(drained)
            self.settle(drained, state.allowed, time.monotonic(), START_S)
        self.hafwctl(gateway, "node", "online", gateway, "--wait", "0")

    def _await_notice(self, state, gateway):
        """Give a gateway the time to notice the faults that stop no traffic yet."""
        wait_until(
            BOUNDS_S["true-cause"],
            lambda: checker.names_all_faults(state, self.status(gateway)),
            poll_s=1,
            most_s=NOTICE_S_MAX,
        )

    def _require_survival(self, state, working, bound_s):
        """Watch the traffic until it works, even after the leases from before the loss ended."""
        lapsed_at = time.monotonic() + LEASE_END_S
        while True:
            seen = self.traffic.observe(max(lapsed_at, time.monotonic()))
            seen = replace(seen, outages_s=self.traffic.outages_s())
            if findings := promise.check_survival(state, working, seen, bound_s):
                raise BrokenRuleError(*findings)
            if promise.has_resumed(working, seen):
                self._say(f"         survived within {bound_s:.2f} s")
                return

    # ---- procedures -----------------------------------------------------------------------------

    def hafwctl(self, node, *arguments, check=True):
        if arguments[:2] in (("config", "apply"), ("config", "rollback")):
            # A gateway that is still heard may be forwarding, so only the operator may skip it.
            arguments += tuple(f"--without={name}" for name in self._deaf_gateways)
            arguments += ("--yes",)  # A step may well undo what another gateway has applied.
        machine = self._machines[node]
        done = machine.run(machine.programs / "hafwctl", *arguments, check=False)
        if check and done.returncode:
            command = " ".join(["hafwctl", *map(str, arguments)])
            raise BrokenRuleError(Finding("command", f"{node}: {command}: {done.stderr.strip()}"))
        return done

    def kill(self, node, daemon):
        machine = self._machines[node]
        if daemon == "hafwd":
            machine.restart_hafwd(signal.SIGKILL)
            return
        machine.signal_daemon(daemon, signal.SIGKILL)

    def freeze(self, node, daemon):
        self._machines[node].signal_daemon(daemon, signal.SIGSTOP)
        time.sleep(FREEZE_S)
        self._machines[node].signal_daemon(daemon, signal.SIGCONT)

    def flap(self, state):
        """Let the holder's check fail until the group has left it, for as long as it does."""
        for _ in range(moves.FREEZING_MOVES + 1):
            holder = self.traffic.holders()["main"]
            self.follow(state.with_fault("fail", holder, SERVICE))
            has_left = wait_until(FLAP_S, partial(self._has_left, holder), most_s=2 * FLAP_S)
            self.follow(state)
            if not has_left:
                return

    def _has_left(self, holder):
        return self.traffic.holders().get("main", holder) != holder

    def crowd(self, gateway):
        """Fill a connection table with entries. Its limit cannot be lowered for one namespace."""
        machine = self._machines[gateway]
        numbers = itertools.count()

        def add(count):
            lines = [
                f"-I -p udp -s 198.18.0.1 -d {CROWD_ADDRESS} --sport {1 + number % 60000} "
                f"--dport {1 + number // 60000} -t 600 -u ASSURED,SEEN_REPLY "
                f"-m {NEVER_SYNCED_MARK}\n"
                for number in itertools.islice(numbers, count)
            ]
            machine.run("conntrack", "-R", "-", stdin="".join(lines), check=False)

        def is_reported():
            add(500)  # Expired flows have made room.
            # A BACKUP may see no new connection, and the table counts as full once it refuses one.
            machine.run("bash", "-c", "echo >/dev/udp/127.0.0.1/9", check=False)
            return "connection_table_full" in self._codes(gateway)

        add(int(CONNTRACK_MAX.read_text()))
        if not wait_until(BOUNDS_S["true-cause"], is_reported, poll_s=STATUS_PAUSE_S):
            raise BrokenRuleError(Finding("true-cause", f"{gateway} hides its full table"))
        machine.run("sh", "-c", f"conntrack -D -d {CROWD_ADDRESS} >/dev/null")
        wait_until(
            DROPS_SHOWN_S, lambda: "connection_table_full" not in self._codes(gateway), poll_s=1
        )

    def _codes(self, node):
        return {row["code"] for row in self.status(node)["problems"]}

    def run_alone(self, gateway):
        """Give the emergency command, unless the gateway turns out not to need it."""
        time.sleep(LEASE_END_S)
        if not self.traffic.holders():
            self.hafwctl(gateway, "node", "run-alone", "--listen", "1", "--yes")

    def split(self, state, story, order):
        Partition(self, state, story).play(order)

    def trouble(self, states, kind):
        Trouble(self, self._say, states).play(kind)

    def await_lease(self, state, family):
        self.network.provider.await_grant(family, state.lease)

    def renumber(self, after, family):
        """Let the provider grant another address or prefix, and tell the hosts, as DNS would."""
        self.follow(after)
        self.await_lease(after, family)
        self.traffic.lease = after.lease
        if family == 4:
            self.network.follow_address(after.lease)

    def redial(self, after, cause):
        """End the PPPoE session by a `hangup`, a `move` or a `reboot`, and await the next one."""
        provider = self.network.provider
        earlier = provider.sessions()
        provider.assign(after.lease)
        if cause == "hangup":
            self._is_hung_up = True
            provider.hang_up()
        with ThreadPoolExecutor() as pool:  # The hosts must learn the address meanwhile.
            failover = pool.submit(self._fail_over, after, cause)
            provider.await_session(after.lease, earlier)
            self.traffic.lease = after.lease
            self.network.follow_address(after.lease)
            failover.result()
        self.follow(after)

    def _fail_over(self, state, cause):
        if cause == "move":
            backup = self.backup(state)
            self.hafwctl(backup, "group", "move", "main", backup, "--yes", "--wait", "10")
        elif cause == "reboot":
            self.follow(state.with_fault("off", self.active["main"]))

    def expire(self, after):
        """Let the provider grant a short lease, and wait for its end."""
        self.network.provider.shorten_lease(after.lease)
        time.sleep(1)  # The server logs its answer before it sends it.
        self.follow(after)
        time.sleep(SHORT_LEASE_S)

    def rotate_key(self, gateways):
        self.hafwctl(gateways[-1], "key", "rotate")

    def replace(self, node, state):
        """Replace a node that is off with an empty machine, by `node replace` and its token."""
        machine = self._machines[node]
        helper = self._machines[next(name for name in state.gateways if name != node)]
        machine.wipe()
        self.network.follow(state)
        wait_for(f"{node} is missed", lambda: "peer_unreachable" in self._codes(helper.name))
        log = helper.folder / "replace.log"
        log.write_text("")
        command = helper.spawn(
            PROGRAMS / "hafwctl", "node", "replace", node, "--yes", name="replace"
        )

        def invitation():
            return re.search(rf"(?m)^On {node}:\nhafwctl (.*)\n", log.read_text())

        wait_until(COMMAND_S, lambda: invitation() or command.poll() is not None, poll_s=0.1)
        if line := invitation():
            self.hafwctl(node, *line[1].split(), "--no-start")
            machine.start_hafwd()
            wait_until(COMMAND_S, lambda: command.poll() is not None, poll_s=0.1)
        if not line or command.poll() != 0:
            raise BrokenRuleError(Finding("command", f"node replace: {log.read_text()}"))
        self.follow(state)

    def interrupt(self, operate, strike, lines):
        """Strike when an operation has logged some lines. Return True if it succeeds anyway."""
        wanted = self._lines_logged() + lines
        with ThreadPoolExecutor() as pool:
            operation = pool.submit(operate)
            while self._lines_logged() < wanted and not operation.done():
                time.sleep(0.005)
            if operation.done():
                operation.result()
                self._say("         the operation ended before the fault")
            strike()
            try:
                operation.result()
            except BrokenRuleError as error:
                self._say(f"         interrupted: {error.args[0].text}")
                return False
        return True

    def _lines_logged(self):
        logs = [log for machine in self._machines.values() for log in machine.logs]
        return sum(log.read_bytes().count(b"\n") for log in logs)

    def interrupt_snapshot(self, operate, strike):
        self.network.hold_snapshots(is_held=True)
        operate()
        if not wait_until(BOUNDS_S["redundancy"], self.network.has_held_a_snapshot, poll_s=0.1):
            raise BrokenRuleError(Finding("redundancy", "no snapshot begins"))
        strike()
        self.network.hold_snapshots(is_held=False)

    def recover(self, before, after):
        """Require that an interrupted operation takes effect on all nodes or on none."""
        timeout = IdleTimeout(BOUNDS_S["redundancy"] + START_S)
        permitted = before.allowed | after.allowed
        while True:
            seen = self._observe(before, time.monotonic())
            options = [checker.check_packets(state, seen, permitted) for state in (before, after)]
            # The hosts open only the connections that are wanted after the step.
            options[0] = [finding for finding in options[0] if finding.rule != "connects"]
            findings = min(options, key=len)
            findings = findings or self._check_status(before, seen, checker.check_redundancy)
            if not findings:
                return
            if timeout.is_over:
                raise BrokenRuleError(*findings)

    def stray(self, state):
        backup = self.backup(state)
        if self._routers:
            self._routers.misled_to = backup
            time.sleep(2 * STRAY_S)
            self._routers.misled_to = None
            return
        for number in (state.gateways.index(backup) + 1, VIP["main"]):
            for host in ("lan", "dmz"):
                self.network.route(host, number)
            time.sleep(STRAY_S)

    def unroute(self, state):
        for verb in ("del", "add"):
            for name, prefix in itertools.product(state.present_gateways, prefixes("branch")):
                self._machines[name].run("ip", "route", verb, prefix, "dev", "wg0")
            time.sleep(UNROUTED_S)

    def await_code(self, node, code, *, is_shown=True):
        if not wait_until(
            BOUNDS_S["true-cause"], lambda: (code in self._codes(node)) == is_shown, poll_s=1
        ):
            verb = "does not report" if is_shown else "still reports"
            raise BrokenRuleError(Finding("true-cause", f"{node} {verb} {code}"))

    def await_claim(self, text, is_true):
        if not wait_until(BOUNDS_S["true-cause"], is_true, poll_s=1):
            raise BrokenRuleError(Finding("true-cause", f"it is not true that {text}"))

    def await_holder(self, gateways, bound_s):
        """Require that the main group comes to one of these gateways."""
        holders = self.traffic.holders
        if not wait_until(bound_s, lambda: holders().get("main") in gateways, poll_s=0.1):
            raise BrokenRuleError(Finding("holder", f"main does not move to one of {gateways}"))

    def refuse_move(self, gateway):
        """Require that the main group cannot be moved to a gateway."""
        moved = self.hafwctl(gateway, "group", "move", "main", gateway, "--yes", check=False)
        if not moved.returncode:
            raise BrokenRuleError(Finding("command", f"main moves to the worse gateway {gateway}"))

    def misexport(self, state, gateway, prefix):
        """Keep a prefix from the router, and require that the group avoids the gateway."""
        self.network.export_all_but(gateway, prefix)
        for node in state.present_gateways:
            self.await_code(node, "prefix_not_announced")
        self.await_holder([name for name in state.gateways if name != gateway], BOUNDS_S["holder"])
        self.refuse_move(gateway)
        self.network.export_all_but(gateway)
        for node in state.present_gateways:
            self.await_code(node, "prefix_not_announced", is_shown=False)

    def sever(self, state):
        for is_blocked in (True, False):
            self.network.block_relay(is_blocked=is_blocked)
            for node in state.gateways:
                self.await_code(node, "relay_blocked", is_shown=is_blocked)

    def await_failback(self, state):
        """Complete a failback that is due, so that the main group stays where it is."""
        main = state.groups["main"]
        preferred = main["order"][0]
        if state.faults or "preempt_after_s" not in main or self.active["main"] == preferred:
            return
        self.hafwctl(preferred, "group", "move", "main", preferred, "--yes", check=False)
        wait_for(
            f"{preferred} holds main",
            lambda: self.traffic.observe(0).active.get("main") == preferred,
        )
        self.settle(state, state.allowed, time.monotonic())

    def swallow(self):
        """Plant a fault that no check of the gateway's own state sees, and await the failover."""
        holder = self.traffic.observe(0).active["main"]

        def change_rules(verb):
            for network in ("dmz", "vlan", "wan", "wan2"):  # The LAN's probes go to one of these.
                selector = "from", prefixes("lan")[0], "to", prefixes(network)[0]
                self._machines[holder].run("ip", "rule", verb, *selector, "blackhole", "pref", 1)

        def is_explained():
            # Unless the gateway has seen the fault as a BACKUP too, its recovery takes minutes.
            return {"self_test_failed", "self_test_forwarding"} <= self._codes(holder)

        def has_moved():
            return self.traffic.observe(0).active.get("main", holder) != holder

        change_rules("add")
        if not wait_until(SELF_TEST_S, has_moved, poll_s=0.1):
            raise BrokenRuleError(
                Finding("holder", f"{holder} forwards nothing, but stays ACTIVE")
            )
        time.sleep(STALE_ALARM_S)
        if not wait_until(SELF_TEST_S, is_explained, poll_s=STATUS_PAUSE_S):
            raise BrokenRuleError(Finding("true-cause", f"{holder} does not name its self-test"))
        change_rules("del")

    def apply_in_place(self, node, features, switched):
        """Make one change to the policy that a gateway has in /etc/hafw, and apply it.

        hafw may refuse files that are outdated. Then start again from the policy in force.
        """
        etc = self._machines[node].etc
        for is_first in (True, False):
            found = features_in((etc / "policy.yaml").read_text())
            edited = (features - changed_by("apply") | found) - switched | (switched - features)
            _write(etc, policy_texts(edited))
            is_outdated = found != features & changed_by("apply")
            if not self.hafwctl(
                node, "config", "apply", etc / "policy.yaml", check=not (is_first and is_outdated)
            ).returncode:
                return
            self.hafwctl(node, "config", "show", "--to", "/etc/hafw")

    def apply_copy(self, node, features, *options):
        copy = Path(tempfile.mkdtemp(prefix="copy-", dir=self._machines[node].folder))
        _write(copy, policy_texts(features))
        self.hafwctl(node, "config", "apply", copy / "policy.yaml", *options)

    def await_curfew(self, state, gateway):
        """Apply hours that end soon, and require that their paths work until then."""
        open_before = [probe for probe in self._seen.answered if probe.path in curfew.PATHS]
        end_s = curfew.MOMENT.at_s = int(time.time()) + curfew.LEAD_S
        self.apply_copy(gateway, state.features | {"hours"})
        if time.time() > end_s - curfew.LAST_LOOK_S:
            self._say("         the apply took until the end of the hours")
        # A lossy link or a step's late failover may lose one round.
        unseen = set(open_before)
        has_looked = False
        time.sleep(max(0, end_s - curfew.LAST_LOOK_S - time.time()))
        while unseen and time.time() < end_s:
            seen = self.traffic.observe(time.monotonic())
            has_looked |= time.time() < end_s - curfew.LAST_LOOK_S / 2
            unseen -= seen.answered.keys() & seen.old_arrived
        if unseen and has_looked:
            raise BrokenRuleError(*(Finding("served", f"{at} ends early") for at in unseen))
        time.sleep(max(0, end_s - time.time()))

    def try_policy(self, node, features, gateways):
        """Apply a policy on trial, and wait until these gateways have the earlier one again."""

        def policies():
            rows = (row for name in gateways for row in self.status(name)["policy"])
            return {(row["hash"], row["confirm_left_s"]) for row in rows}

        before = policies()
        self.apply_copy(node, features, "--confirm", f"{TRIAL_S}s")
        time.sleep(TRIAL_S)
        wait_for("the trial ends", lambda: policies() == before, BOUNDS_S["redundancy"])

    def write_files(self, node, features):
        """Write cluster.yaml and the policy to a node's /etc/hafw, and return their texts."""
        texts = {"cluster.yaml": cluster_text(features), **policy_texts(features)}
        _write(self._machines[node].etc, texts)
        return texts

    def apply_revision(self, node, features):
        """Apply a gateway's edited files, and require that the other gateways get them."""
        texts = self.write_files(node, features)
        self.hafwctl(node, "config", "apply", "--yes")

        def stale():
            return [
                f"{file.name} on {name}"
                for name, machine in self._machines.items()
                for file in map(machine.etc.joinpath, texts)
                if name != "wit" and not (file.exists() and file.read_text() == texts[file.name])
            ]

        if not wait_until(WRITE_BACK_S, lambda: not stale(), poll_s=0.1):
            raise BrokenRuleError(Finding("command", f"config apply left {', '.join(stale())}"))

    @contextmanager
    def draft(self, state, node, edit):
        """Leave an edit in a node's files during the block, and require that it has no effect."""
        etc = self._machines[node].etc
        saved = {file.name: file.read_text() for file in etc.glob("*.yaml")}
        _write(etc, _draft_texts(state.features, edit, saved))
        if edit == "on-trial":
            self.hafwctl(node, "config", "apply", "--confirm", "1h")
        if edit == "expired":
            self.hafwctl(node, "config", "apply", "--confirm", f"{REVISION_TRIAL_S}s")
            wait_for(
                "the trial ends",
                lambda: self._history(node)[-1]["state"].startswith("undone"),
                REVISION_TRIAL_S + BOUNDS_S["redundancy"],
            )
        with (etc / "cluster.yaml").open("a") as file:
            file.write("# To be continued.\n")
        yield
        self.expected_codes = DRAFT_CODES
        # The enclosing step decides whether the fault has let forged sources pass.
        self.settle(state, state.allowed.union(FORGED.probes), time.monotonic(), START_S)
        self.expected_codes = frozenset()
        # A node that had taken its draft would see no difference from the file.
        if not wait_until(
            BOUNDS_S["true-cause"], lambda: DRAFT_CODES & self._codes(node), poll_s=1
        ):
            raise BrokenRuleError(Finding("true-cause", f"{node} does not report its draft"))
        _write(etc, saved)

    def _history(self, gateway):
        return json.loads(self.hafwctl(gateway, "config", "history", "--json").stdout)

    def edit_cluster(self, features, *, is_refused):
        edited, first = {"cluster.yaml": cluster_text(features)}, self._machines["gw1"]
        unedited = {"cluster.yaml": (first.etc / "cluster.yaml").read_text()}
        _write(first.etc, edited)
        done = self.hafwctl("gw1", "check", "/etc/hafw/cluster.yaml", check=not is_refused)
        if is_refused:
            if not done.returncode:
                text = "hafwctl check accepts a cluster.yaml that the policy in force does not fit"
                raise BrokenRuleError(Finding("command", text))
            _write(first.etc, unedited)
            return
        for machine in self._machines.values():
            _write(machine.etc, edited)
        self._restart_in_turn(applies_files=True)
        for name in self._machines:
            wait_for(f"hafwd on {name} answers", lambda name=name: self._answers(name), 30)
        self.hafwctl("gw1", "config", "apply")

    def upgrade(self):
        for machine in self._machines.values():
            machine.programs = PROGRAMS
            machine.restart_hafwd(signal.SIGUSR1)  # As the package does: the other daemons stay.
        for name in self._machines:
            wait_for(f"the new hafwd on {name} answers", lambda name=name: self._answers(name), 30)
        self.hafwctl("gw1", "check", "/etc/hafw/cluster.yaml")
        self._restart_in_turn()

    def _answers(self, node):
        status = self.status(node)
        return status is not None and all(row["up"] for row in status["nodes"])

    def _restart_in_turn(self, *, applies_files=False):
        """Do the manual's rolling restart: the BACKUP, the ACTIVE gateway, and the witness."""
        active = self._seen.active["main"]
        for name in sorted(self._machines, key=lambda name: (name == "wit", name == active)):
            if name != "wit":
                self.hafwctl(name, "node", "drain", name, "--yes")
            if applies_files:
                self.hafwctl(name, "config", "apply", "--local")
            self._machines[name].restart_hafwd()
            if name != "wit":
                # systemctl would return only when hafwd is ready.
                wait_for(f"hafwd on {name} answers", lambda name=name: self._has_hafwd(name), 30)
                self.hafwctl(name, "node", "online", name)

    def _has_hafwd(self, node):
        return Path(f"/proc/{self._machines[node].pid}/root/run/hafw/{node}/hafwd.sock").exists()
