"""Run fixed plans of the site test. `make site-test` draws others."""

import pytest

from tests.site.plan import parse
from tests.site.runner import BUILD, run

pytestmark = [pytest.mark.integration, pytest.mark.system, pytest.mark.early]
PLANS = {
    "faults": "balance inspect routes nft-file: dead guest; cut gw1 wan; reboot gw2",
    "changes": "bridge netmap synproxy: configure gw2 vlan vlan-zone; apply gw1 no-smtp; off gw1",
    "found": "own-next-hop: flush gw1; swallow",
    "routed": "ecmp routed routed-links routed-uplinks shards: move main gw2; off gw2",
    # Twice no node may hold the group, and then gw1 returns without flows.
    "vacant": "two-node: dead guest; move main gw1; off gw1; undo off gw1; off gw1; "
    "kill gw2 syncd; undo off gw1",
    "seed": "balance classifier second-vip two-groups: stop gw1; fill wit disk; move main gw2; "
    "fill gw2 disk; undo fill wit disk",
}


@pytest.mark.parametrize("name", PLANS)
def test_the_reference_site_keeps_all_rules(name):
    steps, logs = [], BUILD / name
    failure = run(parse(PLANS[name]), logs, steps.append)
    assert failure is None, "\n".join(
        [*steps, *map(str, failure.findings[:8]), f"The nodes' logs are in {logs}"]
    )
