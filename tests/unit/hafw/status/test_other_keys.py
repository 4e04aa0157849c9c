"""Test how the node with the wrong keys is identified from which peers refuse each other."""

import pytest

from hafw.config.key_mismatch import key_conditions
from tests.support.node_facts import CONFIG

GW1, GW2, WIT = 1, 2, 9


@pytest.mark.parametrize(
    ("own", "refused", "heard", "said", "do"),
    [
        (GW1, [], True, "", ""),
        (GW1, [GW2], True, "gateway gw2 has other keys than", "on gw2: hafwctl key init --node"),
        (GW2, [GW1, WIT], False, "gateway gw2 has other keys than", "on gw2: hafwctl key init"),
        (GW1, [WIT], True, "witness wit has other keys than",
         "on wit: hafwctl key init --node wit --witness --force --from COPY"),
        (GW1, [GW2], False, "gw1 and gw2 have different keys", "on the one that is not ACTIVE: "),
        (GW2, [GW1], False, "gw1 and gw2 have different keys", "on the one that is not ACTIVE: "),
    ],
)  # fmt: skip
def test_who_is_alone_with_its_keys_has_the_wrong_ones(own, refused, heard, said, do):
    alarms = key_conditions(CONFIG, own, "leased", refused=refused, heard=heard)
    assert [alarm.text.startswith(said) for alarm in alarms] == [True] * bool(refused)
    assert all(alarm.remedy("gw1").startswith(do) for alarm in alarms)
