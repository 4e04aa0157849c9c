"""Test the node-by-node upgrade from the previous release, and the downgrade to it."""

import json
import os
import re
import signal

import pytest

from cluster.leased.voters_file import read_voters
from hafw.base.ipc.messages import LeaseLimit, NoStandIn
from hafw.base.paths import NodePaths
from hafw.lab.drills.conductor import Conductor
from hafw.lab.drills.steps import all_restarted
from hafw.lab.lab import not_ready
from hafw.lab.probes.loop import now_ns
from hafw.runtime.clients.client import LocalClient
from tests.support.earlier_release import READY_S, TODAY, previous_release_lab
from tests.support.own_lab import FOLDER
from tests.support.site import Site
from tests.support.stand_ins import outlook, wait_prepared
from tests.support.time_bounds import assert_drill_passed
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.alone, pytest.mark.timeout(300)]
OCTETS_S = 500_000
KINDS = frozenset({"snat udp", "snat tcp-echo", "snat tcp-idle", "snat tcp-down", "dnat tcp-echo"})


class Operator:
    def __init__(self, conductor, await_recovery=None):
        self._conductor, self._lab = conductor, conductor.lab
        self._await_recovery = await_recovery or conductor.await_recovery

    def change_over(self, node, programs):
        """Switch a node to another release.

        The old hafwctl drains the node, and after the restart the new hafwctl sets it online.
        """
        conductor, lab = self._conductor, self._lab
        is_gateway = node in lab.gateways
        if conductor.observer.holder().node == node:
            conductor.fault(f"drain of {node}", self._drain, takeover="must", commanded=True)
        elif is_gateway:
            self._drain(node)
        before = lab.pids(node)
        lab.choose(node, programs)
        conductor.fault(
            f"change of {node}",
            lambda _active: conductor.faults.restart(node),
            takeover="stays",
            hold_s=0.0,
        )
        self._await_recovery(lambda: all_restarted(before, lab.pids(node)))
        if is_gateway:
            lab.hafwctl(node, "node", "online", node)

    def _drain(self, node):
        before_ns = now_ns()
        self._lab.hafwctl(node, "node", "drain", node, "--why", "upgrade", "--yes")
        return before_ns


def changed_over(folder, releases, kinds=KINDS, families=(4,)):
    """Take a lab of the previous release through `releases`, and return the drill's result."""
    with previous_release_lab(folder) as lab:
        return change_under_traffic(lab, releases, kinds, families)


def lossless_drill(lab, kinds=KINDS, families=(4,)):
    """Return a drill that requires strict TCP, an answer to every packet, and one open gate."""
    return Conductor(
        lab, print, octets_s=OCTETS_S, frames=kinds is None, kinds=kinds, families=families,
        lossless=True,
    )  # fmt: skip


def change_under_traffic(lab, releases, kinds=KINDS, families=(4,), check=None):
    """Take all nodes of a lab through `releases`, and return the drill's result.

    `check` is called with each release, once all nodes run it.
    """
    with lossless_drill(lab, kinds, families) as conductor:
        conductor.establish()
        operator = Operator(conductor)
        witnesses = [node for node in lab.config.nodes if node not in lab.gateways]
        for release in releases:
            active = conductor.observer.holder().node
            for node in (*conductor.observer.others(active), active, *witnesses):
                operator.change_over(node, TODAY if release == "today" else lab.first)
            if check:
                check(release)
        return conductor.finish("upgrade", "")


def history(lab, gateway):
    output = lab.hafwctl(gateway, "config", "history", "--json")
    return json.loads(output[output.index("[") :])  # An empty history comes with a hint.


@pytest.mark.parametrize(
    "has_revisions", [False, pytest.param(True, marks=pytest.mark.gate("upgrade"))]
)
def test_an_upgrade_keeps_traffic_and_history(lab_alone, tmp_path, has_revisions):
    with previous_release_lab(tmp_path / "lab") as lab:
        texts = [lab.config_file.read_text()]
        for number in (1, 2) if has_revisions else ():
            texts.append(f"{texts[0]}metrics: {{rules_max: {number}}}\n")
            lab.config_file.write_text(texts[-1])
            lab.hafwctl("gw1", "config", "apply")
        before = history(lab, "gw1")
        assert len(before) == (3 if has_revisions else 0)
        result = change_under_traffic(lab, ["today"])
        for gateway in lab.gateways:
            assert history(lab, gateway) == before
            for number, text in enumerate(texts):
                assert lab.hafwctl(gateway, "config", "show", str(number)) == text
        assert_drill_passed(result)
        if has_revisions:
            lab.hafwctl("gw2", "config", "rollback")
            assert lab.hafwctl("gw1", "config", "show") == texts[1]


@pytest.mark.gate("upgrade")
@pytest.mark.parametrize("state", ["local policy", "trial"])
def test_an_upgrade_keeps_a_local_policy_and_a_running_trial(lab_alone, tmp_path, state):
    def with_comment(name):
        file = tmp_path / f"{name}.yaml"
        file.write_text(policy.replace("the LAN goes anywhere", f"is-{name}"))
        return str(file)

    def in_kernels():
        nft = ("nft", "-t", "list", "table", "inet", "hafw_policy")
        listings = (Site(lab).execute(node, *nft)[1] for node in ("gw1", "gw2"))
        return [re.search(r"is-(\w+)", listing)[1] for listing in listings]

    with previous_release_lab(tmp_path / "lab") as lab:
        policy = lab.config_file.with_name("policy.yaml").read_text()
        lab.hafwctl("gw1", "config", "apply", with_comment("agreed"))
        how = ["--confirm", "1h"] if state == "trial" else ["--local", "--node", "gw2"]
        lab.hafwctl("gw2", "config", "apply", with_comment("new"), *how)
        before = in_kernels()
        assert before == ["new" if state == "trial" else "agreed", "new"]
        result = change_under_traffic(lab, ["today"])
        assert in_kernels() == before
        lab.hafwctl("gw2", "config", "rollback")
        assert in_kernels() == ["agreed", "agreed"]
        lab.hafwctl("gw1", "config", "apply", with_comment("next"))
        assert in_kernels() == ["next", "next"]
        assert_drill_passed(result)


@pytest.mark.gate("upgrade")
def test_no_lease_is_lost_while_nodes_with_a_tuned_lease_are_upgraded(lab_alone, tmp_path):
    with previous_release_lab(tmp_path, FOLDER / "cluster.yaml") as lab:
        site = Site(lab)
        with lossless_drill(lab) as conductor:
            conductor.establish()
            operator = Operator(conductor)
            for node in (site.backup(), site.active()):
                operator.change_over(node, TODAY)
                wait_for("a rest", lambda node=node: site.leased(node).counters.get("rests_begun"))
                for name in lab.config.nodes:
                    assert not {"leases_lost", "stand_ins"} & site.leased(name).counters.keys()
                assert outlook(lab, node).no_stand_in == NoStandIn.OLD_RELEASE
            operator.change_over("wit", TODAY)
            for node in lab.config.nodes:
                assert outlook(lab, node).limit != LeaseLimit.PEER
            wait_prepared(site)
            assert_drill_passed(conductor.finish("upgrade", ""))


def stored_pledges(lab):
    """Return each node's pledge record. Fail if a node has lost its voters file."""
    pledges = {}
    for node in lab.config.nodes:
        record, error = read_voters(NodePaths(node).voters, lab.config.voters, first_start=False)
        assert not record.lost, f"{node}: {error}"
        pledges[node] = record.pledge
    return pledges


def voters_line(node):
    return NodePaths(node).voters.read_text().splitlines()[0]


def stop(lab, node):
    lab.hold(node)
    os.kill(lab.pids(node)["hafwd"], signal.SIGTERM)
    wait_for(f"{node} has stopped", lambda: not lab.pids(node), 30)


def wait_until_pledges_are_allowed(lab):
    wait_for(
        "all nodes allow pledges",
        lambda: all(pledge.agreed for pledge in stored_pledges(lab).values()),
        30,
    )


def wait_for_full_voting(lab):
    wait_for(
        "the pledge has ended",
        lambda: not any(pledge.is_engaged for pledge in stored_pledges(lab).values()),
        READY_S,
    )
    lab.wait_ready(READY_S)


def make_and_end_a_pledge(lab):
    """Stop the witness and gw2, which pledges its vote to gw1, and start both again."""
    wait_until_pledges_are_allowed(lab)
    for node in ("wit", "gw2"):
        stop(lab, node)
    wait_for("gw1 holds a pledge", lambda: stored_pledges(lab)["gw1"].giver, 30)
    lab.start("gw2")
    lab.start("wit")
    wait_for_full_voting(lab)


@pytest.mark.gate("upgrade")
@pytest.mark.timeout(600)
def test_an_upgrade_and_a_downgrade_keep_traffic_and_terms(lab_alone, tmp_path):
    def check_voters_files(release):
        for node, pledge in stored_pledges(lab).items():
            assert pledge.term >= terms[node]
            terms[node] = pledge.term
            if release == "today":
                assert json.loads(voters_line(node))["pledge"]["term"] >= pledge.term

    with previous_release_lab(tmp_path / "lab") as lab:
        make_and_end_a_pledge(lab)
        terms = {node: pledge.term for node, pledge in stored_pledges(lab).items()}
        assert terms["gw1"] > 1
        releases = ["today", "first"]
        result = change_under_traffic(lab, releases, families=(4, 6), check=check_voters_files)
    assert_drill_passed(result)


@pytest.mark.long
def test_a_downgrade_and_a_second_upgrade_lose_no_packet(lab_alone, tmp_path):
    releases = ["today", "first", "today"]
    assert_drill_passed(changed_over(tmp_path / "lab", releases, None, (4, 6)))


# ---- in each voting configuration -------------------------------------------------------------


def previous_lab(folder, lease_keys, *, has_witness=True):
    """Return the context of a lab of the previous release, with these keys under `lease`."""
    cluster = (FOLDER / "cluster.yaml").read_text()
    if not has_witness:
        witness = cluster[cluster.index("  wit:") : cluster.index("groups:")]
        cluster = cluster.replace(witness, "quorum: two-node\n")
    lease = {"heartbeat_ms": 100, "lease_ms": 1000, **lease_keys}
    file = folder / "cluster.yaml"
    file.write_text(f"{cluster}lease: {json.dumps(lease)}\n")
    file.with_name("policy.yaml").write_text((FOLDER / "policy.yaml").read_text())
    return previous_release_lab(folder / "release", file)


def unreadable_datagrams(node):
    return LocalClient(NodePaths(node)).ask_leased(5.0).counters.get("malformed", 0)


@pytest.mark.gate("upgrade")
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("lease_keys", "has_witness", "releases"),
    [
        pytest.param({"strict_majority": True}, True, ["today"], id="strict"),
        pytest.param({"two_node_fallback": True}, True, ["today"], id="fallback"),
        pytest.param(
            {"two_node_fallback": True, "lone_takeover": True},
            True,
            ["today", "first"],
            id="takeover-and-downgrade",
        ),
        pytest.param({}, False, ["today"], id="two-node"),
    ],
)
def test_an_upgrade_with_each_quorum(lab_alone, tmp_path, lease_keys, has_witness, releases):

    with previous_lab(tmp_path, lease_keys, has_witness=has_witness) as lab:
        assert_drill_passed(change_under_traffic(lab, releases))


@pytest.mark.gate("upgrade")
@pytest.mark.timeout(900)
def test_an_upgrade_with_the_default_and_a_pledge(lab_alone, tmp_path):
    """The witness is down, so each gateway restarts while its partner is the sole voter."""

    def await_gateways(has_restarted):
        nodes = {node: lab.config.nodes[node] for node in lab.gateways}
        gateways = lab.config.model_copy(update={"nodes": nodes})
        wait_for("the gateway has restarted", has_restarted, READY_S)
        wait_for("both are ready", lambda: not not_ready(gateways, with_sync=True), READY_S)

    def has_pledged(giver, to):
        pledges = stored_pledges(lab)
        ids = {node: lab.config.nodes[node].id for node in lab.gateways}
        return (pledges[giver].to, pledges[to].giver) == (ids[to], ids[giver])

    with previous_lab(tmp_path, {"alone_after_s": 1}) as lab, lossless_drill(lab) as conductor:
        conductor.establish()
        active = conductor.observer.holder().node
        [backup] = conductor.observer.others(active)
        wait_until_pledges_are_allowed(lab)
        stop(lab, "wit")
        wait_for("the BACKUP has pledged its vote", lambda: has_pledged(backup, active), READY_S)
        before = stored_pledges(lab)
        operator = Operator(conductor, await_gateways)

        operator.change_over(backup, TODAY)
        assert has_pledged(backup, active)
        assert stored_pledges(lab)[active].term == before[active].term, "it is the same pledge"
        assert unreadable_datagrams(active) == 0

        operator.change_over(active, TODAY)
        wait_for("the pledge has followed the group", lambda: has_pledged(active, backup), READY_S)

        lab.choose("wit", TODAY)
        lab.start("wit")
        wait_for_full_voting(lab)
        conductor.await_recovery()
        assert_drill_passed(conductor.finish("upgrade", ""))
