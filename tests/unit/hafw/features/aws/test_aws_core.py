"""Test the reconciler against a simulated EC2 on a fake clock."""

import heapq
import random
from itertools import count, pairwise

import pytest

from hafw.base.conditions.model import NOTE, accept
from hafw.features.aws import core
from hafw.features.aws.core import AwsReconciler, CallEnded, CheckRequested, GateSeen
from hafw.features.aws.model import (
    AwsPlan,
    Describe,
    Ec2Answer,
    Ec2Failure,
    ElasticIp,
    Eni,
    Point,
    Pointer,
    Trouble,
    VpcRoute,
    action_of,
)
from tests.support.mock_ec2 import TokenBuckets

PUBLIC = "203.0.113.1"


class Vpc:
    """The gateways `a` and `b`, whose interfaces have the same names, and a slow API."""

    def __init__(self, seed=0, *, two_node=False, tables=2):
        self.rng, self.now = random.Random(seed), 1000.0
        routes = [VpcRoute(f"rtb-{n}", "0.0.0.0/0", "eth0") for n in range(tables)]
        self.private = {"a": "10.0.1.20", "b": "10.0.2.20"}
        self.plans = {
            node: AwsPlan(
                "main",
                1,
                "r-1",
                None,
                30,
                two_node,
                {"eth0": []},
                routes,
                [ElasticIp(PUBLIC, private, "eth0")],
            )
            for node, private in self.private.items()
        }
        self.enis = {node: Eni(node, False, {at: ""}) for node, at in self.private.items()}
        self.state = dict.fromkeys([PUBLIC, *map(str, routes)], Pointer(""))
        self.history = [(0.0, dict(self.state))]
        self.cores, self.terms, self.calls = {}, {"a": 0, "b": 0}, []
        self.delay, self.trouble = lambda: 0.5, lambda node, action: None
        self.stale_s, self.connected, self._peer_at = 0.0, True, 0.0
        self.refuses_writes = False
        self._queue, self._numbers = [], count(1)
        for node in "ab":
            self.restart(node)
        self.run(5)

    def restart(self, node):
        self.cores[node] = AwsReconciler(self.plans[node], self.rng.random)
        self.submit(node, GateSeen(self.terms[node]))

    def elect(self, *holders):
        for node, term in self.terms.items():
            self.terms[node] = (term or next(self._numbers)) if node in holders else 0
            self.submit(node, GateSeen(self.terms[node], self._peer_at))

    def submit(self, node, event):
        for call in self.cores[node].handle(event, now=self.now):
            assert not isinstance(call, Point) or call.term in (0, self.terms[node])
            self.calls.append((self.now, node, call))
            entry = (self.now + self.delay(), next(self._numbers), node, self.cores[node], call)
            heapq.heappush(self._queue, entry)
        assert self.cores[node].deadline() > self.now, "the shell would spin"

    def run(self, seconds):
        end = self.now + seconds
        while self.now < end:
            times = [at.deadline() for at in self.cores.values()] + [
                at[0] for at in self._queue[:1]
            ]
            self.now = min(end, self.now + 1, *times)
            while self._queue and self._queue[0][0] <= self.now:
                _, _, node, caller, call = heapq.heappop(self._queue)
                result = self._answer(node, call)
                if caller is self.cores[node]:
                    self.submit(node, CallEnded(call, result))
            self._peer_at = self.now if self.connected else self._peer_at
            for node, term in self.terms.items():
                self.submit(node, GateSeen(term, self._peer_at))

    def point(self, name, pointer):
        self.state[name] = pointer
        self.history.append((self.now, dict(self.state)))

    def _answer(self, node, call):
        if trouble := self.trouble(node, action_of(getattr(call, "target", call))):
            return Ec2Failure(trouble, "failed")
        if isinstance(call, Point):
            if call.term and self.refuses_writes:
                return Ec2Failure(Trouble.OTHER, "failed")
            if call.term:
                self.point(str(call.target), Pointer(call.eni, self.private[node]))
            return Ec2Answer()
        state = next(of for at, of in reversed(self.history) if at <= self.now - self.stale_s)
        targets = [*self.plans[node].routes, *self.plans[node].addresses]
        return Ec2Answer({"eth0": self.enis[node]}, {at: state[str(at)] for at in targets})

    def targets(self):
        return {pointer.to for pointer in self.state.values() if pointer}

    def writes(self, node):
        return [at for at, by, call in self.calls if by == node and getattr(call, "term", 0)]

    def is_cut_off(self, node):
        seen = self.cores[node].observation()
        return bool(seen.unable) and not seen.arrived

    def problems(self, node):
        found = self.cores[node].conditions(now=self.now)
        assert [accept(at, "") for at in found] == found
        return {at.code for at in found if at.severity is not NOTE}


def held_by_a(**options):
    vpc = Vpc(**options)
    vpc.elect("a")
    vpc.run(100)
    vpc.calls.clear()
    return vpc


def converges(seed):
    """Draw takeovers, restarts and faults of the API. Then heal, and require rest."""
    vpc = Vpc(seed, two_node=seed % 3 == 0)
    rng = vpc.rng
    vpc.delay = lambda: rng.choice((0.1, 0.5, 2, 20)) * rng.random()
    vpc.trouble = lambda *_: rng.choice(list(Trouble)) if rng.random() < 0.3 else None
    for _ in range(12):
        vpc.stale_s = rng.choice((0, 3, 20))
        vpc.elect(*rng.choice(("a", "b", "")))
        if rng.random() < 0.2:
            vpc.restart(rng.choice("ab"))
        vpc.run(rng.expovariate(0.5))
    vpc.elect("a")
    vpc.delay, vpc.trouble = lambda: 0.5, lambda *_: None
    vpc.run(120)
    vpc.submit("b", CheckRequested())
    vpc.calls.clear()
    vpc.run(35)
    return vpc.targets() == {"a"} and not (
        vpc.writes("a") or vpc.problems("a") or vpc.problems("b")
    )


@pytest.mark.system
def test_the_cloud_ends_up_at_the_holder_whatever_the_order_of_calls():
    assert [seed for seed in range(60) if not converges(seed)] == []


def test_the_simulation_catches_a_holder_that_writes_only_once(monkeypatch):
    monkeypatch.setattr(AwsReconciler, "_yields", lambda _, move: move.writes > 0)
    assert not all(map(converges, range(60)))


def test_a_takeover_takes_the_time_of_one_call():
    vpc = held_by_a()
    vpc.elect("b")
    vpc.run(0.5)
    assert vpc.targets() == {"b"}


def test_a_restart_on_the_holder_writes_nothing():
    vpc = held_by_a()
    vpc.restart("a")
    vpc.run(100)
    assert vpc.writes("a") == vpc.writes("b") == []


def test_at_rest_each_call_is_made_once_per_interval():
    vpc = held_by_a()
    vpc.run(305)
    assert len(vpc.calls) == 2 * 10 * (len(Describe) + len(vpc.state))


def test_writes_in_flight_are_bounded():
    vpc = Vpc(tables=100)
    vpc.elect("a")
    assert len(vpc.writes("a")) == core.WRITES_IN_FLIGHT_MAX
    vpc.run(2)
    assert (vpc.targets(), len(vpc.writes("a"))) == ({"a"}, 101)


def test_an_address_on_the_wrong_private_address_is_corrected():
    vpc = held_by_a()
    vpc.point(PUBLIC, Pointer("a", "10.0.1.10"))
    vpc.run(32)
    assert vpc.state[PUBLIC].private == "10.0.1.20"


def test_throttled_writes_back_off_and_move_no_group():
    vpc = Vpc(tables=0)
    vpc.trouble = lambda *_: Trouble.THROTTLED
    vpc.elect("a")
    vpc.run(60)
    pauses = [later - at - 0.5 for at, later in pairwise(vpc.writes("a"))]
    assert pauses[0] <= core.RETRY_S < pauses[2]
    assert max(pauses) == pytest.approx(core.WRITE_RETRY_S_MAX)
    assert vpc.problems("a") == {"aws_throttled", "aws_not_moved"}
    assert not vpc.is_cut_off("a")


def test_stale_reads_cause_few_writes():
    vpc = Vpc(tables=0)
    vpc.stale_s = 30
    vpc.elect("a")
    vpc.run(100)
    assert len(vpc.writes("a")) == 4


def test_an_outage_of_the_api_disqualifies_only_a_node_without_the_traffic():
    vpc = held_by_a()
    vpc.trouble = lambda *_: Trouble.OTHER
    vpc.run(40)
    assert vpc.problems("a") == vpc.problems("b") == {"aws_call_fails"}
    assert [vpc.is_cut_off(node) for node in "ab"] == [False, True]
    vpc.elect("b")
    vpc.run(40)
    assert [vpc.is_cut_off(node) for node in "ab"] == [False, True]


def test_an_accepted_write_counts_if_the_api_fails_before_a_read_shows_it():
    vpc = held_by_a()
    vpc.stale_s = 10
    vpc.elect("b")
    vpc.run(3)
    assert vpc.cores["b"].observation().arrived is False
    vpc.trouble = lambda *_: Trouble.OTHER
    vpc.run(10)
    assert vpc.cores["b"].observation().arrived


def test_the_largest_group_moves_nearly_as_fast_as_the_token_bucket_allows():
    vpc = Vpc(tables=127)
    buckets = TokenBuckets()
    vpc.trouble = lambda _, action: None if buckets.admit(action, vpc.now) else Trouble.THROTTLED
    vpc.run(80)
    vpc.elect("a")
    vpc.run(15)
    assert vpc.cores["a"].observation().arrived is False
    vpc.run(15)
    assert vpc.cores["a"].observation().arrived


def test_a_node_whose_writes_failed_is_not_preferred_at_once_for_its_dry_runs():
    vpc = held_by_a()
    vpc.refuses_writes = True
    vpc.elect("b")
    vpc.run(10)
    vpc.elect("a")
    vpc.run(core.DISTRUST_S - 5)
    assert [vpc.is_cut_off(node) for node in "ab"] == [False, True]
    vpc.run(10)
    assert not vpc.is_cut_off("b")


def test_a_dry_run_finds_a_missing_permission_which_stops_no_other_target():
    vpc = held_by_a()
    vpc.trouble = lambda _, action: Trouble.DENIED if action == "AssociateAddress" else None
    asked_at = vpc.now
    vpc.submit("b", CheckRequested())
    assert vpc.cores["b"].checked_at() < asked_at
    vpc.run(2)
    assert vpc.cores["b"].checked_at() >= asked_at
    assert (vpc.problems("b"), vpc.writes("b")) == ({"aws_denied"}, [])
    vpc.elect("b")
    vpc.run(1)
    assert [at.to for at in vpc.state.values()] == ["a", "b", "b"]


@pytest.mark.parametrize(
    ("eni", "code"),
    [
        (None, "aws_no_interface"),
        (Eni("b", True, {"10.0.2.20": ""}), "aws_source_check"),
        (Eni("b", False, {"10.0.2.20": ""}, ("::/0",)), "aws_no_internet_route"),
        (Eni("b", False, {}), "aws_no_secondary"),
        (Eni("b", False, {"10.0.2.20": "203.0.113.77"}), "aws_secondary_in_use"),
    ],
)
def test_a_wrong_interface_disqualifies_a_node(eni, code):
    vpc = held_by_a()
    vpc.enis["b"] = eni
    vpc.run(31)
    assert (vpc.problems("b"), vpc.is_cut_off("b")) == ({code}, True)


def test_a_missing_target_is_reported_and_taken_once_it_exists():
    vpc = held_by_a()
    vpc.point(PUBLIC, None)
    vpc.run(60)
    assert (vpc.problems("a"), vpc.writes("a")) == ({"aws_not_found"}, [])
    assert not vpc.is_cut_off("a")
    vpc.point(PUBLIC, Pointer(""))
    vpc.run(32)
    assert vpc.targets() == {"a"}


def test_of_two_holders_the_older_one_yields_until_its_peer_is_back():
    vpc = held_by_a(two_node=True)
    vpc.connected = False
    vpc.elect("a", "b")
    vpc.run(300)
    assert (vpc.targets(), vpc.writes("a"), vpc.problems("a")) == ({"b"}, [], {"aws_contested"})
    vpc.connected = True
    vpc.elect("a")
    vpc.run(2)
    assert vpc.targets() == {"a"}


def test_a_new_holder_without_its_peer_corrects_a_late_call_twice():
    vpc = held_by_a(two_node=True)
    vpc.connected = False
    vpc.elect("b")
    for expected in "bba":
        vpc.run(5)
        vpc.point(PUBLIC, Pointer("a"))
        vpc.run(5)
        assert vpc.state[PUBLIC].to == expected
