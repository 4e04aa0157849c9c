"""Fixtures for all integration tests. Without root, these tests fail instead of being skipped."""

import os

import pytest

from cluster.raft.state import ClearLosses
from hafw.base.paths import NodePaths
from hafw.kernel.netns import entered
from hafw.lab.lab import Lab
from hafw.runtime.clients.client import Unavailable
from hafw.runtime.clients.raft import RaftClient
from sync.conntrack.sockets import EventSocket, RequestSocket
from tests.support.ct_gateways import gateways_of
from tests.support.ct_namespaces import strict
from tests.support.network import inside, spaces
from tests.support.own_lab import STARTING_TIMERS, TOLERANT_TIMERS
from tests.support.policy_namespaces import policy_site
from tests.support.site import Site
from tests.support.syncd_fixture import syncd_world
from tests.support.waiting import wait_15s as wait_for


@pytest.fixture(autouse=True)
def _root():
    if os.geteuid() != 0:
        pytest.fail("integration tests need root: they build network namespaces")


@pytest.fixture(scope="module")
def shared_lab(_lab_lock):
    """Return a lab with tolerant timers. It stays up for the next module, so leave it intact."""
    return _ready_lab(TOLERANT_TIMERS)


@pytest.fixture(scope="module")
def default_lab(lab_alone):
    """Return a lab whose lease is fixed at the 100 ms with which a default cluster starts."""
    return _ready_lab(STARTING_TIMERS)


def _ready_lab(timers):
    """Return the lab, built or repaired, ready and with damping cleared."""
    lab = Lab()
    built = lab.up(**timers)
    lab.heal_all()
    lab.wait_ready(30)
    if not built:
        for node in lab.gateways:
            _clear_losses(node)
        wait_for("nobody is damped", lambda: not any(map(Site(lab).damped, lab.gateways)))
    return lab


def _clear_losses(node):
    """Clear a node's losses, even if a Raft election loses the first proposal."""
    answers = []

    def is_agreed():
        answers.append(answer := RaftClient(NodePaths(node)).agree(ClearLosses(node)))
        return not isinstance(answer, Unavailable) and answer.ok

    wait_for(lambda: answers[-1].reason, is_agreed)


def pytest_collection_modifyitems(items):
    """Run the tests that use `shared_lab` together, at the end."""
    items.sort(key=lambda item: "shared_lab" in getattr(item, "fixturenames", ()))


@pytest.fixture(scope="module")
def bare_lab(lab_alone):
    """Yield the lab's network without daemons."""
    lab = Lab()
    lab.up(bare=True)
    yield lab
    lab.down()


@pytest.fixture
def world(tmp_path):
    """Yield two gateways whose syncds are not started."""
    with syncd_world(tmp_path) as one:
        yield one


@pytest.fixture
def pair(world):
    """Return two gateways with running syncds: gw1 holds the group and gw2 is synced."""
    world.start()
    world.lead(1, 1)
    world[2].wait_synced()
    world[1].wait_synced()
    return world


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """Yield one gateway between two hosts, with no policy loaded."""
    with policy_site(tmp_path_factory.mktemp("policy")) as made:
        yield made


@pytest.fixture
def afresh(site):
    """Flush conntrack and reload the lab's policy, with the named counters at zero."""
    inside(site.gateway, "conntrack", "-F")
    result = site.apply()
    assert result.ok, result.error
    yield
    site.close_sockets()


LABEL_RULES = """
table inet labels {
  chain forward {
    type filter hook forward priority filter;
    ct label set 3
  }
}
"""


@pytest.fixture(scope="module")
def space():
    """Yield a namespace with strict TCP tracking and conntrack labels."""
    with spaces("table") as (name,):
        strict(name)
        # A rule that sets a label makes room for labels in every entry (nf_connlabels_get).
        inside(name, "nft", "-f", "-", stdin=LABEL_RULES)
        yield name


@pytest.fixture
def requests(space):
    """Yield a conntrack request socket for `space`, with the table flushed."""
    with entered(space):
        sock = RequestSocket()
    with sock:
        inside(space, "conntrack", "-F")
        yield sock


@pytest.fixture
def events(space, requests):
    """Yield a conntrack event socket for `space`."""
    with entered(space):
        sock = EventSocket()
    with sock:
        yield sock


@pytest.fixture
def gateways(net):
    with gateways_of(net) as made:
        yield made
