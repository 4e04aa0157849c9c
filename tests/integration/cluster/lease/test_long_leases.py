"""Test that a long lease keeps the group in place while the ACTIVE node loads 20,000 rules.

The cluster uses the fast profile.
"""

import sys
import threading
import time
from pathlib import Path

import pytest

from tests.support.own_lab import own_lab
from tests.support.site import Site, big_policy
from tests.support.time_bounds import assert_lease_kept, assert_still_holder
from tests.support.waiting import wait_15s as wait_for

pytestmark = [
    pytest.mark.integration, pytest.mark.timed, pytest.mark.long, pytest.mark.timeout(600),
]  # fmt: skip
LEASE_MS = 40
RULES = 20_000


@pytest.fixture(scope="module")
def cluster(lab_alone, tmp_path_factory):
    profile = f"lease: {{heartbeat_ms: 10, lease_ms: {LEASE_MS}}}"
    with own_lab(tmp_path_factory.mktemp("lab"), profile) as lab:
        yield Site(lab)


def test_a_large_policy_on_the_active_node_moves_nothing(cluster, tmp_path):
    node = cluster.active()
    file = tmp_path / "policy.yaml"
    file.write_text(big_policy(cluster, RULES))
    before, left = cluster.leased(node), []
    loaded: list[tuple[int, str]] = []

    def load():
        hafwctl = Path(sys.executable).parent / "hafwctl"
        loaded.append(
            cluster.execute(node, hafwctl, "config", "apply", file, "--yes", timeout_s=120)
        )

    loading = threading.Thread(target=load)
    loading.start()
    while loading.is_alive():
        left.append(cluster.group(node).lease_left_ms)
        time.sleep(0.02)
    assert loaded[0][0] == 0, loaded[0][1]
    assert max(left) > 500, "held by a long lease meanwhile"
    after = cluster.leased(node)
    assert_still_holder(cluster.holders(), node)
    assert_lease_kept(after.groups[0].epoch == before.groups[0].epoch)
    assert_lease_kept(
        after.counters.get("leases_lost", 0) == before.counters.get("leases_lost", 0)
    )
    wait_for("the usual lease", lambda: cluster.group(node).lease_left_ms <= LEASE_MS, 5)
    assert cluster.leased(node).lease_ms == LEASE_MS
    assert_lease_kept(cluster.group(node).epoch == before.groups[0].epoch)
