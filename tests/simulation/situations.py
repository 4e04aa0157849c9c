"""Situations that an operator could meet: a few plain events, after each of which things settle.

`describe` tells one in words, to test a reader of the manual. `Prediction` asks `status` whether
the loss of a node would be survived, and then cuts that node's power:
    python -m tests.simulation.situations --many 1000
"""

import sys
from contextlib import nullcontext
from random import Random

from cluster.leased import status
from cluster.leased.meters import DelayMeter, LinkMeter
from hafw.config.sections import VoterSet
from hafw.status import survival
from tests.simulation.configurations import (
    CONFIGURATIONS,
    TWO_NODE,
    ClusterFile,
    configure,
    parsed,
)
from tests.simulation.lease_node import LEASE_NS, RESTART_WAIT_NS, ViolationError
from tests.simulation.runs import Simulation, patched

SETTLE_NS = 10 * LEASE_NS
PATIENT_S = 1200
"""A `lease.alone_after_s` that is shortened to 40 leases, which outlasts three short gaps."""
GAPS = {
    "At the same moment": 0,
    "Ten seconds later": SETTLE_NS,
    "Two minutes later": 5 * SETTLE_NS,
}
"""The time between two events, as it relates to the default `lease.alone_after_s` of a minute."""


class Situation:
    """A healthy cluster, and the events that can happen to it. Each event returns its sentence."""

    def __init__(self, rng, configuration, alone_after_s):
        self.rng = rng
        gateways, witnesses = rng.choice(configuration.shapes)
        timing = Random(rng.random())  # A change of the product must not change the events.
        self.world = configuration.world(
            timing, gateways=gateways, witnesses=witnesses, first_set=1
        )
        self.file = ClusterFile(configuration, gateways, witnesses, alone_after_s=alone_after_s)
        configure(self.world, self.file)
        self.off = set()
        self.cut_off = 0

    def boot(self):
        for node in self.world.nodes.values():
            self.world.start(node)
        self.wait(RESTART_WAIT_NS + 4 * LEASE_NS)

    def wait(self, duration_ns):
        self.world.run(self.world.now + duration_ns)

    def running(self):
        return [node for node in self.world.everybody if node not in self.off]

    def names(self, nodes):
        names = [self.file.name_of(node) for node in nodes]
        if len(names) > 2:
            names = [", ".join(names[:-1]), names[-1]]
        return " and ".join(names)

    def happen(self, events):
        """Let one of these events happen, and return its sentence, or "" if none can."""
        for event in self.rng.sample(events, len(events)):
            if sentence := event(self):
                return sentence
        return ""

    # ---- events, which return "" if they are impossible now -------------------------------------

    def power_cut(self):
        if len(self.running()) < 2:
            return ""
        node = self.rng.choice(self.running())
        self.off.add(node)
        self.world.power_cut(self.world.nodes[node])
        return f"{self.names([node])} loses power"

    def shutdown(self):
        if len(self.running()) < 2:
            return ""
        node = self.world.nodes[self.rng.choice(self.running())]
        self.off.add(node.id)
        self.world.stop(node)
        self.world.run_until(lambda: node.core is None, 20)
        self.world.power_cut(node)
        return f"{self.names([node.id])} is shut down in an orderly way"

    def power_on(self):
        if not self.off:
            return ""
        node = self.rng.choice(sorted(self.off))
        self.off.remove(node)
        self.world.start(self.world.nodes[node])
        return f"{self.names([node])} boots again"

    def run_alone(self):
        """Give the command on a gateway, but only if no other gateway runs and none forwards."""
        gateways = [node for node in self.running() if node in self.world.gateways]
        if len(gateways) != 1 or self.world.holders() or self.file.configuration is TWO_NODE:
            return ""
        self.world.run_alone(self.world.nodes[gateways[0]])
        return f"an operator runs `hafwctl node run-alone` on {self.names(gateways)}"

    def remove_voter(self):
        world = self.world
        if not world.holders() or self.file.configuration is TWO_NODE:
            return ""
        holder = world.nodes[world.holders()[0]]
        voters = holder.core.view.voters
        if len(voters.members) < 3:
            return ""
        removed = self.rng.choice([node for node in voters.members if node != holder.id])
        members = tuple(node for node in voters.members if node != removed)
        world.ask_voters(holder, VoterSet(id=voters.id + 1, members=members))
        return f"an operator asks to remove {self.names([removed])} from the voters"

    def split(self):
        if not self._cut_a_gateway_off():
            return ""
        self.world.split_ethernet(self.world.gateways)
        name = self.names([self.cut_off])
        return f"the whole network splits: {name} and some hosts are cut off from everything else"

    def filter_heartbeats(self):
        if not self._cut_a_gateway_off():
            return ""
        name = self.names([self.cut_off])
        return f"a filter begins to drop all heartbeats from and to {name}, but ARP still passes"

    def _cut_a_gateway_off(self):
        gateways = [node for node in self.running() if node in self.world.gateways]
        if self.cut_off or not gateways or len(self.running()) < 2:
            return False
        self.cut_off = self.rng.choice(gateways)
        for other in set(self.world.nodes) - {self.cut_off}:
            self.world.network.cut |= {(self.cut_off, other), (other, self.cut_off)}
        return True


FAULTS = (Situation.power_cut, Situation.power_cut, Situation.split, Situation.filter_heartbeats)
LATER_EVENTS = (*FAULTS, Situation.shutdown, Situation.power_on, *(Situation.run_alone,) * 2)


def describe(seed, configuration=None):
    """Return a drawn situation in words, and who forwards at its end."""
    rng = Random(f"situation {seed}")
    configuration = configuration or list(CONFIGURATIONS.values())[seed % len(CONFIGURATIONS)]
    situation = Situation(rng, configuration, PATIENT_S)
    world = situation.world
    situation.boot()
    nodes = f"gateways {situation.names(world.gateways)}"
    if situation.file.witnesses:
        nodes += f", witness {situation.names(situation.file.witnesses)}"
    sentences = [
        f"cluster.yaml has {configuration.setting}, with {nodes}, on Ethernet with hosts.",
        f"All are healthy, and {situation.names(world.holders())} forwards.",
    ]
    first = rng.choice((FAULTS, FAULTS, (Situation.shutdown,)))
    sentences.append(f"Then {situation.happen(first)}.")
    for _ in range(rng.choice((1, 1, 2, 2, 3))):
        gap = rng.choice(list(GAPS))
        situation.wait(GAPS[gap])
        sentence = situation.happen(LATER_EVENTS if GAPS[gap] else FAULTS)
        if sentence:
            sentences.append(f"{gap}, {sentence}.")
    situation.wait(2 * SETTLE_NS)
    sentences.append("Who forwards twenty seconds after that?")
    return " ".join(sentences), situation.names(world.holders()) or "nobody"


def print_situations(seeds, configuration=None):
    """Print the situations on stdout, and then their answers on stderr."""
    answers = []
    for number, seed in enumerate(seeds, 1):
        text, answer = describe(seed, configuration)
        sys.stdout.write(f"{number}. {text}\n")
        answers.append(f"{number}. {answer}\n")
    sys.stdout.flush()
    sys.stderr.writelines(answers)


# ---- the prediction of status -------------------------------------------------------------------

SETTLED_EVENTS = (
    Situation.power_cut,
    Situation.power_cut,
    Situation.shutdown,
    Situation.power_on,
    Situation.run_alone,
    Situation.remove_voter,
)


class Prediction:
    """One seed's settled state, in which each running node predicts the loss of one node."""

    def __init__(self, seed, _focus=None):
        self.rng = rng = Random(seed)
        configuration = list(CONFIGURATIONS.values())[seed % len(CONFIGURATIONS)]
        self.situation = Situation(rng, configuration, rng.choice((60, 60, 86_400)))
        self.world = self.situation.world

    def run(self):
        """Raise ViolationError if a node's prediction differs from what happens."""
        situation, world, rng = self.situation, self.world, self.rng
        situation.boot()
        for _ in range(rng.choice((0, 1, 1, 2, 2, 3))):
            world.say(situation.happen(SETTLED_EVENTS))
            situation.wait(SETTLE_NS)
        lost = rng.choice(situation.running())
        rows = {node: self._prediction(node, lost) for node in situation.running()}
        # The only doubt that these situations leave is whether a neighbour will answer.
        if rng.random() < 0.3:
            world.with_hosts = set()
        was_served = bool(world.holders())
        world.power_cut(world.nodes[lost])
        situation.wait(SETTLE_NS)
        is_survived = was_served and bool(world.holders())
        for node, row in rows.items():
            needs_neighbour = row["unconfirmed"] or row["assumes"]
            promised = bool(world.with_hosts) if needs_neighbour else row["survives"]
            if promised != is_survived:
                outcome = "is survived" if is_survived else "is not survived"
                raise ViolationError(f"the loss of {lost} {outcome}; {node} said: {row['why']}")
        return world

    def _prediction(self, asked, lost):
        """Return the row that `status` shows on one node for the loss of another."""
        file, node = self.situation.file, self.world.nodes[asked]
        now_ns = node.local(self.world.now)
        leased = status.leased_status(
            node.core,
            now_ns=now_ns,
            pid=1,
            realtime=True,
            delay=DelayMeter().read(now_ns),
            links=LinkMeter([]),
            gate=None,
        )
        rows = survival.survival_rows(parsed(file), file.name_of(asked), leased)
        [row] = [row for row in rows if row["losing"] == file.name_of(lost)]
        return row


MISTAKES = {
    "dead_voters_count": "status counts the votes of nodes that are down",
    "ground_unreported": "status does not learn that a gateway may continue alone",
}
PATCHES = {
    "dead_voters_count": (survival._ClusterView, "_can_vote", lambda *_: True),
    "ground_unreported": (status, "_pledge_conditions", lambda *_: ()),
}


def planted(mistake, _world):
    return patched(*PATCHES[mistake]) if mistake else nullcontext()


PREDICTIONS = Simulation("situations", Prediction, planted, MISTAKES, {})

if __name__ == "__main__":
    PREDICTIONS.main()
