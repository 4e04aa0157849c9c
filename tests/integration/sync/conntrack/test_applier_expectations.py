"""Test how master flows, their children and expectations are applied, also when one is missing."""

from dataclasses import replace

import pytest

from hafw.base.flow import IPS_EXPECTED, SeqAdj
from hafw.kernel.netns import entered
from sync.conntrack.applier import Applier
from sync.conntrack.operations import (
    Create,
    CreateExpectation,
    Pristine,
    Remove,
    RemoveExpectation,
    Replace,
    Update,
)
from sync.flows.registry import ExpectTable
from tests.support.network import inside, spaces
from tests.support.sync_flows import MASTER, expectation, tcp
from tests.support.syncd_fixture import GATEWAY_RULES

pytestmark = pytest.mark.integration

KEY = expectation().key
CHILD = replace(tcp(50), status=tcp().status | IPS_EXPECTED, master=MASTER.key.orig)


@pytest.fixture
def table():
    return ExpectTable()


@pytest.fixture
def applier(table):
    with spaces("applier") as (space,):
        inside(space, "nft", "-f", "-", stdin=GATEWAY_RULES)
        with entered(space):
            applier = Applier(hold_s=600, expectations_of=table.of)
        yield applier
        applier.close()


def entry(applier, flow):
    found = applier.get(flow.key)
    assert found is not None
    return found


def test_an_expectation_is_made_as_it_was_said(applier):
    applier.apply([Create(MASTER), CreateExpectation(expectation())])
    made = applier.get_expectation(KEY)
    assert made is not None
    assert replace(made, timeout_s=300) == expectation()
    applier.apply([CreateExpectation(expectation())])  # A repeat is not an error.
    assert made.timeout_s >= 298
    longer = replace(expectation(), timeout_s=3000)
    applier.apply([RemoveExpectation(MASTER.key, KEY), CreateExpectation(longer)])
    made = applier.get_expectation(KEY)
    assert made is not None
    assert made.timeout_s >= 2998, "not that of the helper's policy, 300"
    applier.apply([RemoveExpectation(MASTER.key, KEY), RemoveExpectation(MASTER.key, KEY)])
    assert applier.get_expectation(KEY) is None
    assert {name for name in applier.counters if "E" in name} == {"delete_ENOENT"}


@pytest.mark.parametrize("op", [Replace, Pristine])
def test_a_replaced_master_expects_again(applier, table, op):
    applier.apply([Create(MASTER), CreateExpectation(expectation())])
    applier.apply([op(MASTER)])
    assert applier.get_expectation(KEY) is None, "the kernel deletes it with its master"
    table.put(replace(expectation(), timeout_s=3000))
    applier.apply([op(MASTER)])
    again = applier.get_expectation(KEY)
    assert again is not None
    assert again.timeout_s >= 2998
    assert not applier.refused


def test_without_its_master_an_expectation_is_counted(applier):
    applier.apply([CreateExpectation(expectation()), Create(MASTER)])
    assert applier.counters["createexpectation_ENOENT"] == 1
    applier.apply([CreateExpectation(expectation())])
    assert applier.get_expectation(KEY) is not None


def test_a_child_has_its_master_or_is_a_flow_of_its_own(applier):
    applier.apply([Create(CHILD)])
    assert entry(applier, CHILD).master is None
    assert applier.counters["create_ENOENT"] == 1
    # The sender's entry is an expected flow and ours is not, which the update detects.
    applier.apply([Update(replace(CHILD, mark=CHILD.mark | 9))])
    assert applier.counters["updated_as_it_is"] == 1
    assert entry(applier, CHILD).mark == CHILD.mark | 9
    applier.apply([Create(MASTER), Remove(CHILD.key), Create(CHILD)])
    assert entry(applier, CHILD).master == MASTER.key.orig
    assert entry(applier, CHILD).status & IPS_EXPECTED
    applier.apply([Update(replace(CHILD, mark=CHILD.mark | 5))])
    assert entry(applier, CHILD).mark == CHILD.mark | 5
    assert applier.counters["updated_as_it_is"] == 1
    assert not applier.refused


def test_sequence_adjustment_at_creation_and_by_update(applier):
    first = (SeqAdj(1000, 0, 4), SeqAdj(7, -2, -3))
    applier.apply([Create(replace(MASTER, seqadj=first))])
    assert entry(applier, MASTER).seqadj == first
    second = (SeqAdj(2000, 4, 8), first[1])
    applier.apply([Update(replace(MASTER, seqadj=second))])
    assert entry(applier, MASTER).seqadj == second
    applier.apply([Replace(replace(MASTER, seqadj=second))])
    assert entry(applier, MASTER).seqadj == second
