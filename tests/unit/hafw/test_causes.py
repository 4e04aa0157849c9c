"""The first screen names causes: what follows from them is in the tables."""

from hafw.cli.show.causes import causes


def row(scope, problem, do=""):
    return {"scope": scope, "problem": problem, "severity": "failure", "do": do}


def said(*rows):
    return [f"{each['scope']}: {each['problem']}" for each in causes([*rows])]


def test_a_device_that_is_down_is_one_problem():
    assert said(
        row("gw1", "no heartbeat from gw2 on link lan"),
        row("gw2", "cannot forward: segment lan: no carrier on lan0"),
        row("gw2", "no heartbeat from gw1 on link lan"),
        row("gw2", "alarm of hafwd: node gw2, segment lan: lan0 is down"),
    ) == ["gw2: cannot forward: segment lan: no carrier on lan0"]


def test_a_node_without_a_policy_is_one_problem():
    cause = "no policy is in force: line 3: no such zone"
    assert said(
        row("gw1", "hafw-leased is down: exit code 0"),
        row("gw1", "alarm of hafwd: hafw-leased is not started: no policy is in force, and"),
        row("gw2", "no heartbeat from gw1 on any link"),
        row("gw1", "cannot forward: no policy is in force"),
        row("gw2", "cannot forward: no policy is in force"),
        row("gw1", cause),
    ) == ["gw2: cannot forward: no policy is in force", f"gw1: {cause}"]


def test_a_cut_link_is_said_once_with_whose_it_is():
    pairs = [("gw1", "gw2"), ("gw2", "gw1"), ("gw3", "gw2"), ("wit", "gw2")]
    rows = [row(node, f"no heartbeat from {peer} on link sync0") for node, peer in pairs]
    (cut,) = causes(rows)
    assert (cut["scope"], cut["problem"]) == ("gw2", "not heard by gw1, gw3, wit on link sync0")
    assert cut["do"].startswith("on gw2: ")
    assert said(*rows[:2]) == ["gw1: link sync0 is cut between gw1 and gw2"]
    several = [row("gw1", "no heartbeat from gw2 on link a"), row("gw3", f"{rows[3]['problem']}")]
    assert len(causes([*rows, *several])) == 2


def test_a_link_device_has_a_remedy_of_its_own():
    (found,) = causes([row("gw1", "alarm of hafwd: node gw1, link sync0: sync0 is down")])
    assert (found["problem"], found["do"]) == (
        "sync0 is down", "on gw1: ip link set sync0 up"
    )  # fmt: skip
    text = "alarm of hafwd: node gw1, link sync0: sync0 does not have the address 203.0.113.1/25"
    assert causes([row("gw1", text)])[0]["do"] == "on gw1: ip addr add 203.0.113.1/25 dev sync0"
    (missing,) = causes([row("gw1", "alarm of hafwd: node gw1, link wit1: wg1 is missing")])
    assert missing["do"].startswith("on gw1: ip -br link; create wg1 again")


def test_a_missing_interface_is_named_instead_of_the_paths_over_it():
    problems = [
        row("gw1", "cannot forward: segment guest: there is no interface guest0"),
        row("gw1", "alarm of hafwd: node gw1, segment guest: guest0 is missing"),
        row("gw1", "alarm of hafwd: node gw1, link sync1: eth3 is missing"),
        *(row("gw2", f"no heartbeat from gw1 on link {link}") for link in ("guest", "sync1")),
    ]
    assert [found["problem"] for found in causes(problems)] == [
        problems[0]["problem"],
        "eth3 is missing",
    ]


def test_a_frozen_daemon_and_a_node_alone_are_said_once():
    assert said(
        row("wit", "hafw-leased is silent: the process is stopped"),
        row("wit", "alarm of hafwd: hafw-leased (pid 7) has not answered for 12 s"),
        row("gw1", "no heartbeat from wit on any link"),
        row("gw1", "alarm of raftd: no Raft leader for 9 s: members are read-only"),
        row("gw2", "alarm of raftd: no Raft leader for 9 s: members are read-only"),
    ) == [
        "wit: hafw-leased is silent: the process is stopped",
        "gw1: no heartbeat from wit on any link",
        "gw2: alarm of raftd: no Raft leader for 9 s: members are read-only",
    ]


def test_who_else_counts_a_node_as_damped_is_not_said():
    first = "alarm of leased: group main: gw2 is damped after 3 losses (silent): not preferred"
    other = "alarm of leased: group main: gw2 is damped, as gw1 has counted"
    assert said(row("wit", other), row("gw1", first)) == [f"gw1: {first}"]
    assert said(row("wit", other)) == [f"wit: {other}"]


def test_a_node_that_was_stopped_is_one_problem_and_silence_of_a_group_the_first():
    assert said(
        row("gw2", "hafwd is down: nothing restarts the other daemons meanwhile"),
        row("gw2", "hafw-leased is down"),
        row("gw2", "hafw-raftd is down: exit code 1: no key"),
        row("main", "no node is ACTIVE: nobody's gate is open"),
    ) == [
        "main: no node is ACTIVE: nobody's gate is open",
        "gw2: hafwd is down, with hafw-leased",
        "gw2: hafw-raftd is down: exit code 1: no key",
    ]


def test_a_node_with_other_keys_is_no_cut_cable():
    wrong = "gateway gw2 has other keys than the other nodes, which refuse what it sends"
    follows = [
        row("main", "nodes disagree about the holder: gw1 says gw1, gw2 says nobody"),
        row("gw1", "no heartbeat from gw2 on any link"),
        row("gw2", "no heartbeat from wit on any link"),
        row("gw2", "not synced for group main: no holder known yet"),
    ]
    also = [
        row("gw1", f"alarm of raftd: {wrong}"),
        row("gw2", "alarm of raftd: no Raft leader for 9 s: members are read-only"),
        row("gw2", "alarm of syncd: gw1 and gw2 have different keys and refuse"),
    ]
    by_leased = [row(node, f"alarm of leased: {wrong}") for node in ("gw1", "gw2", "wit")]
    assert said(*follows, *also, *by_leased) == [f"gw2: {wrong}"]
    # The lease has its own key: whoever is silent there is so for another reason.
    assert said(*follows, *also) == [
        *(f"{each['scope']}: {each['problem']}" for each in follows), f"gw2: {wrong}"
    ]  # fmt: skip
    pair = "alarm of leased: gw1 and gw2 have different keys and refuse what the other sends"
    assert said(follows[1], row("gw1", pair)) == [f"gw1: {pair}"]


def test_a_lost_own_address_is_no_cut_cable():
    lost = "cannot forward: lan0 lacks {} of segment lan"
    cut = [row("gw1", "no heartbeat from gw2 on link lan")]
    four, six = lost.format("192.0.2.2/24"), lost.format("2001:db8:1::2/64")
    assert said(*cut, row("gw2", four)) == [f"gw2: {four}"]
    assert len(said(*cut, row("gw2", six))) == 2, "heartbeats go over IPv4"
