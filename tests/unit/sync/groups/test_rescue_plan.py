"""Test in which order a rebooted node asks its peers for their replicas."""

from sync.groups.rescue import RescuePlan


def requests(tables):
    """Return the requests to peers whose tables are "complete", "partial" or never sent."""
    plan = RescuePlan()
    assert plan.next_request(tables, now=1.0) is None
    sent = []
    for now in range(2, 8):
        if (request := plan.next_request(tables, now=now)) is None:
            break
        sent.append(request)
        peer, kind = request
        if tables[peer] != "silent":
            plan.on_answer(peer, was_served=kind in ("any", tables[peer]))
    return sent


def test_a_complete_table_is_not_merged_with_a_stale_one():
    assert requests({2: "partial", 3: "complete"}) == [(2, "complete"), (3, "complete")]


def test_partial_tables_are_merged_if_none_is_complete():
    assert requests({2: "partial", 3: "partial"})[2:] == [(2, "any"), (3, "any")]


def test_a_silent_peer_does_not_hold_up_the_other():
    assert (3, "any") in requests({2: "silent", 3: "partial"})
