"""Test the web page in Chromium, served by the real application with a stand-in for hafwd.

`make gate-lab` runs these tests. They leave screenshots in build/screenshots/.
"""

from datetime import UTC, datetime, timedelta

import pytest

from hafw.base.conditions import neighbours
from hafw.base.conditions.model import Need
from hafw.base.needs import NeedEvidence
from hafw.node.web.contract import (
    ApiError,
    CompareRevisions,
    DrainChange,
    DrainNode,
    FindFlows,
    MoveGroup,
    Packet,
    Read,
    ReadTable,
    Switchover,
    TracePacket,
    WriteRequest,
)
from tests.support.chromium import wait_until
from tests.support.page import (
    HOSTILE,
    HOSTILE_SHOWN,
    MARKUP,
    VIEWS,
    asked,
    go,
    photograph,
    sign_in,
    wait_until_equal,
)
from tests.support.status_faults import FAULTS, Cluster
from tests.support.web import READ_TOKEN, WRITE_TOKEN

pytestmark = [pytest.mark.gate("lab"), pytest.mark.early]


@pytest.fixture
def page(tab, backend):
    """A tab that shows a healthy cluster."""
    sign_in(tab)
    tab.wait("#banner[data-tone=good]", "The site is online")
    tab.wait("#cluster")
    yield tab
    assert not any(isinstance(request, WriteRequest) for request in backend.requests)


def search(tab, words):
    go(tab, "flows")
    tab.type("#flow-words", words)
    tab.press("Enter")


def ports(tab):
    """Return the states of the picture's ports by network, in the order of the nodes."""
    return tab.run("""Object.fromEntries([...document.querySelectorAll(".segment, .link")].map(
        (row) => [row.querySelector("b").textContent,
            [...row.querySelectorAll("[data-state]")].map((at) => at.dataset.state).join(" ")]
    ))""")


# ---- the token ---------------------------------------------------------------------------------


def test_the_token_is_kept_for_one_tab_until_sign_out(browser, server, page):
    page.run("document.querySelector('#dashboard').hidden = true")
    page.call("Page.reload")
    page.wait("#banner", "online")
    assert page.run("[localStorage.length, document.cookie]") == [0, ""]
    with browser.tab() as other:
        other.open(server.url)
        other.wait("#sign-in")
    page.run("document.querySelector('#sign-out').focus()")
    page.press("Enter")
    page.wait("#sign-in")
    assert page.run("sessionStorage.length") == 0
    assert page.texts("#refused") == []


def test_a_wrong_or_revoked_token_leads_back_to_the_form(tab, backend):
    sign_in(tab, "x" * 40)
    tab.wait("#refused")
    photograph(tab, "sign-in")
    sign_in(tab, f" {READ_TOKEN} ")
    tab.wait("#banner", "online")
    backend.tokens.clear()
    tab.wait("#refused")
    assert "gw1" not in tab.run("document.body.textContent")


@pytest.mark.parametrize(("typed", "why"), [(f"Bearer {READ_TOKEN}", "spaces"), ("abc", "whole")])
def test_a_mistyped_token_is_explained(tab, typed, why):
    sign_in(tab, typed)
    assert why in tab.run("document.querySelector('#token').validationMessage")


def test_an_address_with_a_fragment_opens_that_view(tab, server):
    tab.open(f"{server.url}/#flows")
    sign_in(tab)
    tab.wait("#flows")
    assert tab.texts("main h2") == ["Connections"]


# ---- the verdict -------------------------------------------------------------------------------


def test_every_fault_shows_the_verdict_and_the_remedies_of_status(page, server, backend):
    for name, fault in FAULTS.items():
        backend.show(fault().nodes)
        overview = server.fetch("/api/v1/overview", READ_TOKEN).json
        causes = overview["problems"] + overview["warnings"]
        tone = "failure" if overview["hosts"] == "outage" else "warning" if causes else "good"
        for cause in causes:
            page.wait(".condition h2", cause["text"])
        wait_until_equal(
            lambda tone=tone: page.texts(f"#banner[data-tone={tone}] h1, .remedy code"),
            [overview["headline"], *(cause["remedy"] for cause in causes if cause["remedy"])],
        )
        assert page.run("document.title").startswith(overview["headline"])
        if name in ("nobody active", "no carrier", "timing"):
            photograph(page, name.replace(" ", "-"))


@pytest.mark.parametrize(
    ("fault", "is_named"),
    [
        ("no carrier", True),
        ("gate closed on the holder", False),
        ("forwarding off on the holder", False),
    ],
)
def test_the_banner_names_only_a_holder_that_forwards(page, backend, fault, is_named):
    backend.show(FAULTS[fault]().nodes)
    page.wait(f"#banner[data-tone={'warning' if is_named else 'failure'}]")
    assert ("gw1 is ACTIVE" in page.texts("#verdict p")[0]) is is_named


def assert_unknown(page):
    page.wait("#banner[data-tone=unknown]", "gw2")  # It names the nodes to ask instead.
    assert "is online" not in page.run("document.title + document.body.innerText").lower()
    assert page.texts("#outdated")


def test_a_page_whose_server_has_ended_does_not_say_healthy(page, server_stack):
    server_stack.close()
    assert_unknown(page)
    photograph(page, "server-lost")


def test_a_silent_server_withdraws_the_verdict_until_it_answers(page, backend):
    backend.awake.clear()
    try:
        assert_unknown(page)
    finally:
        backend.awake.set()
    page.wait("#banner[data-tone=good]", "The site is online")
    assert page.texts("#outdated, .outdated") == []


def test_an_error_of_the_node_withdraws_the_verdict(page, backend):
    backend.answers["status"] = ApiError("unavailable", "hafwd is silent")
    assert_unknown(page)
    page.wait("#banner", "hafwd is silent")


def test_the_verdict_is_withdrawn_at_once_after_the_computer_has_slept(page):
    assert (
        page.run("""{
            const now = Date.now;
            Date.now = () => now() + 3600e3;
            document.dispatchEvent(new Event("visibilitychange"));
            document.querySelector("#banner").dataset.tone;
        }""")
        == "unknown"
    )
    page.wait("#banner[data-tone=good]")


def test_the_banner_is_not_good_while_no_host_answers(page, backend):
    silent = NeedEvidence(Need.ROUTER, neighbours.HOSTS_SILENT(segment="lan"), segment="lan")
    backend.show(Cluster().set("gw1", evidence=[silent]).nodes)
    page.wait("#banner[data-tone=unknown] h1", "no host on segment lan answers")


def test_one_failing_panel_leaves_the_verdict(page, backend):
    history = backend.answers["history"]
    backend.answers["history"] = ApiError("unavailable", "hafw-raftd is silent")
    page.wait("#failovers .error", "hafw-raftd is silent")
    assert page.texts("#banner h1") == ["The site is online"]
    backend.answers["history"] = history
    wait_until_equal(lambda: page.texts(".error"), [])


# ---- the picture -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("cluster", "expected"),
    [
        (FAULTS["no carrier"], {"lan": "up down"}),
        (FAULTS["upstream check fails"], {"wan": "up fault"}),
        (lambda: Cluster().isolate("gw2", "sync0"), {"sync0": "up silent up"}),
        (lambda: Cluster().isolate("gw1", "sync0"), {"sync0": "silent unknown unknown"}),
        (lambda: Cluster().cut("gw1", "gw2", "sync0"), {"sync0": "silent silent up"}),
        (
            lambda: Cluster().isolate("gw2"),
            {"lan": "up unknown", "wan": "up unknown", "sync0": "up unknown up"},
        ),
    ],
    ids=["carrier", "upstream", "peer's cable", "own cable", "one pair", "node"],
)
def test_the_picture_marks_the_port_at_fault(page, backend, cluster, expected):
    fine = {"wan": "up up", "lan": "up up", "sync0": "up up up"}
    assert ports(page) == fine
    backend.show(cluster().nodes)
    wait_until_equal(lambda: ports(page), fine | expected)


def test_the_narrowest_phone_shows_all_three_nodes(page):
    page.emulate(**VIEWS["phone"])
    picture = "document.querySelector('#picture')"
    assert page.run(f"{picture}.scrollWidth <= {picture}.clientWidth")


def test_a_large_cluster_fits(tab, backend):
    status, topology = backend.answers["status"], backend.answers["topology"]
    segments = ["lan", "wan", *(f"vlan{number}" for number in range(100, 112))]
    names = [f"gw{number}" for number in range(3, 9)]
    for name in names:
        topology["nodes"].insert(-1, topology["nodes"][0] | {"node": name})
        status["reports"].append(status["reports"][1] | {"of": name})
        status["peers"].append(status["peers"][0] | {"peer": name})
        status["links"].append(status["links"][0] | {"peer": name})
    for index, node in enumerate(topology["nodes"][:-1]):
        node["segments"] = segments[:: 1 + index % 2]
    for number in range(12):
        group = {"group": f"tenant{number}", "holder": names[number % 3]}
        topology["groups"].append(topology["groups"][0] | group)
        status["groups"].append(status["groups"][0] | group | {"role": "BACKUP", "gate": "shut"})
    for report in status["reports"]:
        if report["role"] == "gateway":
            report["roles"] = {
                row["group"]: "ACTIVE" if row["holder"] == report["of"] else "BACKUP"
                for row in status["groups"]
            }
    rules = backend.answers["rules"]["rules"]
    rules[:] = [rules[0] | {"rule": f"rule {number}"} for number in range(1000)]
    sign_in(tab)
    tab.wait("#picture", "gw8")
    assert (len(tab.texts(".node")), len(ports(tab))) == (9, 15)
    assert len(tab.texts("#groups tbody tr")) == 13
    photograph(tab, "large")
    go(tab, "rules")
    tab.wait("#rule-list", "rule 0")
    tab.type("#rule-filter", "RULE 999")
    assert tab.texts("#rule-list td.name") == ["rule 999"]


# ---- traffic, failovers and flows --------------------------------------------------------------


def test_rates_come_from_counters_and_a_reset_gives_none(page, backend):
    def count(time_s, sent):
        traffic = backend.answers["traffic"]
        segments = [row | {"sent_bytes": sent} for row in traffic["segments"]]
        backend.answers["traffic"] = traffic | {
            "time_s": time_s,
            "segments": segments,
            "conntrack": {"count": time_s, "max": 262144},
        }
        report = {"at_s": time_s, "bytes": sent, "packets": sent // 1000, "entries": int(time_s)}
        backend.answers["status"]["reports"][0]["traffic"] = report
        page.wait("#gateways", f" {time_s} conntrack")
        page.wait("#segments", f" {time_s} of")

    def rates():
        return page.texts("#gateways figure:first-child strong, #segments td:nth-child(3) span")

    count(10, 0)  # This is less than before.
    count(12, 0)
    wait_until_equal(rates, ["0 bit/s"] * 3)
    count(14, 3_000_000)
    wait_until_equal(rates, ["12 Mbit/s"] * 3)
    photograph(page, "healthy")
    count(16, 5)
    wait_until_equal(rates, ["\N{EN DASH}"] * 3)


def test_the_timeline_starts_with_the_newest_move_and_stays_unfolded(page, backend):
    [failover] = backend.answers["history"]["moves"]
    moves = [{"from": "-"}, {}, {}, {"from": failover["to"]}, {"to": "-"}, {"planned": True}, {}]
    backend.answers["history"]["moves"] = [
        failover | move | {"when": (datetime.now(UTC) - timedelta(hours=9 - index)).isoformat()}
        for index, move in enumerate(moves)
    ]
    page.wait("#timeline summary")
    assert page.texts("#timeline b")[:4] == ["Failover", "Switchover", "Held back", "Resumed"]
    page.wait("#timeline li:first-child", "3 h ago")
    page.run("document.querySelector('#timeline summary').focus()")
    page.press("Enter")
    backend.answers["history"]["moves"].append(failover | {"why": "one more"})
    page.wait("#timeline", "one more")
    assert page.texts("#timeline b")[-1] == "Start"
    assert page.run("document.activeElement.tagName") == "SUMMARY"


def test_the_flow_search_shows_nat_ipv6_and_refusals(page, backend):
    [flow] = backend.answers["flows"]["flows"]
    ipv6 = {"src": "2001:db8::1", "dst": "2001:db8::2", "dport": None, "protocol": "icmpv6"}
    ipv6 |= {f"nat_{key}": value for key, value in ipv6.items()}
    backend.answers["flows"]["flows"] = [flow | {"nat_src": "198.51.100.254"}, flow | ipv6]
    search(page, "192.0.2.0/24 tcp")
    page.wait("#flow-list", "443")
    assert page.texts("#flow-list td.address") == [
        "192.0.2.10:40112NAT 198.51.100.254:40112",
        "198.51.100.10:443",
        "[2001:db8::1]:40112",
        "2001:db8::2",
    ]
    page.wait("#flow-summary", "2 connections, with 4 Mbit/s together")
    assert page.texts("#flow-list td.number")[:2] == ["2 Mbit/s", "3.4 kB"]
    photograph(page, "flows")
    [request] = [request for request in backend.requests if isinstance(request, FindFlows)]
    assert (request.networks, request.protocol) == (("192.0.2.0/24",), "tcp")
    backend.answers["flows"] = ApiError("refused", "a witness has no flows")
    search(page, "udp")
    page.wait("#flow-summary .error", "a witness has no flows")
    assert page.texts("#flow-list td") == []


# ---- the policy --------------------------------------------------------------------------------


def trace(tab):
    go(tab, "trace")
    for name, text in (("src", "192.0.2.10"), ("dst", " 198.51.100.10"), ("dport", "443")):
        tab.type(f"#trace-{name}", text)
    tab.press("Enter")


def click(tab, selector):
    tab.wait(selector)
    tab.run(f"document.querySelector({selector!r}).click()")


def add_revision(backend):
    revisions = backend.answers["revisions"]["revisions"]
    revisions[:] = [revisions[0] | {"state": "replaced"}, revisions[0] | {"revision": 2}]


def test_rules_are_paged_and_packets_traced_and_revisions_compared(tab, backend):
    def wait_for_request(request):
        wait_until(lambda: request in backend.requests, lambda: f"{request} has not arrived")

    table = backend.answers["policy"]
    rows = [table["rows"][0] | {"rule": f"rules.{number}"} for number in range(100)]
    table |= {"total": 10_000, "matching": 10_000, "rows": rows}
    add_revision(backend)
    sign_in(tab)
    go(tab, "rules")
    click(tab, "#policy-next")
    wait_for_request(ReadTable(offset=100))
    tab.wait("#policy-summary", "200 of 10,000")
    tab.type("#policy-words", "lan /24")
    tab.press("Enter")
    wait_for_request(ReadTable(words=("lan", "24")))
    photograph(tab, "rules")
    trace(tab)
    wait_for_request(TracePacket(Packet("tcp", "192.0.2.10", "198.51.100.10", dport=443)))
    tab.wait("#trace-list", "policy.yaml:6")
    tab.wait("#trace-summary", "from lan")
    go(tab, "revisions")
    click(tab, "#diff-form button")
    wait_for_request(CompareRevisions(1, 2))
    tab.wait("#diff-list ins", "clamp_mss: true")
    tab.wait("#diff-list", "wan to lan, tcp 445, is now accepted (rules.4)")
    photograph(tab, "policy")


def test_a_trace_to_a_blocked_destination_does_not_look_like_success(page, backend):
    backend.answers["trace"]["replies_blocked"] = True
    trace(page)
    page.wait("#trace-summary .tag[data-tone=failure]", "no connection")
    photograph(page, "trace")


def test_refused_packets_are_counted_filtered_and_paused(page, backend):
    groups = backend.answers["refused"]["groups"]
    groups.append(groups[0] | {"dport": 25, "count": 1, "comment": "no mail"})
    go(page, "refusals")
    wait_until_equal(lambda: page.texts("#refusal-list td.number"), ["97", "1"])
    photograph(page, "refused")
    click(page, "#refusal-hold")
    page.wait("#refusal-summary", "Paused at")
    page.type("#refusal-filter", "MAIL lan")
    assert page.texts("#refusal-list td.number") == ["1"]


# ---- switching over and draining ---------------------------------------------------------------


def changes(backend):
    return [request for request in backend.requests if isinstance(request, WriteRequest)]


def test_a_token_that_only_reads_is_offered_no_change(page):
    assert page.texts("main button") == []


def test_a_switchover_says_what_it_will_do_and_waits_for_consent(tab, backend):
    backend.answers["change"]["effects"] = ["gw2 takes over the traffic of group main from gw1."]
    sign_in(tab, WRITE_TOKEN)
    tab.choose("Switch over to gw2")
    tab.wait("#action li", "gw2 takes over")
    tab.press("Enter")  # A key that was held too long confirms nothing.
    photograph(tab, "switchover")
    assert changes(backend) == [MoveGroup("main", Switchover("gw2", dry_run=True))]
    tab.choose("Switch over")
    tab.wait("#action", "Done")
    assert changes(backend)[1:] == [MoveGroup("main", Switchover("gw2"))]
    tab.choose("Close")
    assert tab.run("document.activeElement.textContent").startswith("Switch over to")


def test_a_drain_is_checked_again_after_an_edit_and_a_refusal_cannot_be_confirmed(tab, backend):
    sign_in(tab, WRITE_TOKEN)
    tab.choose("Drain gw1")
    tab.choose("Continue")
    tab.wait("#action-go", "Drain")
    backend.answers["change"] = ApiError("refused", "gw2 lacks a route")
    tab.type("#action input", "new disk")
    tab.press("Enter")
    tab.wait("#action .error", "gw2 lacks a route")
    assert tab.texts("#action button") == ["Check again", "Cancel"]
    assert changes(backend) == [
        DrainNode("gw1", DrainChange(why, dry_run=True)) for why in ("", "new disk")
    ]


def test_a_change_without_an_answer_is_not_called_done_or_refused(tab, backend):
    sign_in(tab, WRITE_TOKEN)
    tab.choose("Switch over to gw2")
    tab.wait("#action li")
    backend.answers["change"] = ApiError("unavailable", "hafw-leased is silent")
    tab.choose("Switch over")
    tab.wait("#action", "It is not known whether the change was made")


# ---- answers that become false -----------------------------------------------------------------


def fail_over(backend):
    for row in backend.answers["status"]["groups"]:
        row |= {"holder": "gw2", "role": "BACKUP", "gate": "shut"}


def load_policy_locally(backend):
    backend.answers["status"]["reports"][0]["policy"] = "another"


def block(backend):
    backend.answers["lists"]["version"] = "2"


def wait_for_two(backend, what):
    """Wait until the page has asked twice more for a document, and so has shown it."""
    before = backend.requests.count(Read(what))
    wait_until(lambda: backend.requests.count(Read(what)) >= before + 2, lambda: f"no {what}")


@pytest.mark.parametrize("change", [add_revision, fail_over, load_policy_locally])
def test_a_change_removes_traces_and_flows_and_renews_the_rules(page, backend, change):
    go(page, "revisions")
    page.wait("#revision-list td")
    trace(page)
    page.wait("#trace-summary", "As of")
    search(page, "")
    page.wait("#flow-list", "443")
    go(page, "rules")
    page.wait("#policy-list", "rules.0")
    go(page, "flows")
    backend.answers["policy"]["rows"][0]["rule"] = "rules.new"
    change(backend)
    for view, panel in (("flows", "flow"), ("trace", "trace")):
        go(page, view)
        page.wait(f"#{panel}-summary", "Ask again")
        assert page.texts(f"#{panel}-list td, #{panel}-summary .tag") == []
    rules = "document.querySelector('#policy-list').textContent"
    wait_until(lambda: "rules.new" in page.run(rules), lambda: page.run(rules))
    assert len(asked(backend, TracePacket | FindFlows)) == 2


def test_a_block_removes_a_trace(page, backend):
    trace(page)
    page.wait("#trace-summary", "As of")
    wait_for_two(backend, "lists")
    block(backend)
    page.wait("#trace-summary", "A block or another list entry changed")


def test_a_slow_poll_is_no_change(page, backend):
    trace(page)
    page.wait("#trace-list td")
    status = backend.answers["status"]
    backend.answers["status"] = ApiError("unavailable", "hafwd is slow")
    assert_unknown(page)
    backend.answers["status"] = status
    page.wait("#banner[data-tone=good]")
    assert page.texts("#trace-summary .tag") == ["forwarded"]


def test_errors_go_when_the_node_is_back(page, backend):
    working = dict(backend.answers)
    backend.answers |= dict.fromkeys(working, ApiError("unavailable", "hafwd is silent"))
    assert_unknown(page)
    go(page, "rules")
    page.wait("#policy-summary .error", "hafwd is silent")
    trace(page)
    page.wait("#trace-summary .error", "hafwd is silent")
    backend.answers |= working
    page.wait("#banner[data-tone=good]")
    for view in ("trace", "rules"):
        go(page, view)
        wait_until_equal(lambda: page.texts(".error"), [])


def test_the_pickers_agree_with_the_difference(page, backend):
    add_revision(backend)
    go(page, "revisions")
    click(page, "#diff-form button")
    page.wait("#diff-list ins")
    revisions = backend.answers["revisions"]["revisions"]
    revisions.append(revisions[-1] | {"revision": 3})
    page.wait("#revision-list td.title", "3")
    pickers = "[...document.querySelectorAll('#diff-form select')]"
    assert page.run(f"{pickers}.map((at) => at.value)") == ["1", "2"]
    page.run(f"{pickers}[1].value = 3; {pickers}[1].form.dispatchEvent(new Event('change'))")
    wait_until_equal(lambda: asked(backend, CompareRevisions)[-1], CompareRevisions(1, 3))


def test_the_counters_of_rules_grow_while_they_are_in_view(page, backend):
    go(page, "rules")
    page.wait("#policy-list td")
    backend.answers["policy"]["rows"][0]["packets"] = 4711
    page.wait("#policy-list", "4,711")


def test_quick_clicks_make_one_request_and_the_last_question_is_answered(page, backend):
    backend.traces.clear()
    try:
        for _ in range(6):
            trace(page)
        page.type("#trace-dport", "22")
        page.press("Enter")
    finally:
        backend.traces.set()
    page.wait("#trace-list td")
    assert [request.packet.dport for request in asked(backend, TracePacket)] == [443, 22]


def test_a_backup_points_to_the_active_gateway(page, backend):
    go(page, "refusals")
    assert page.texts(".elsewhere") == []
    fail_over(backend)
    page.wait("#refusals .elsewhere", "open its page: gw2")


def test_the_chart_leaves_a_time_without_readings_hatched(page, backend):
    def report(time_s):
        traffic = {"at_s": time_s, "bytes": 0, "packets": 0, "entries": time_s}
        backend.answers["status"]["reports"][0]["traffic"] = traffic
        page.wait("#gateways", f" {time_s} conntrack")

    for time_s in (1, 2, 3):
        report(time_s)
    page.run("{ const now = Date.now; Date.now = () => now() + 60e3 }")
    report(64)
    chart = "document.querySelector('#gateways svg')"
    assert "gradient" in page.run(f"getComputedStyle({chart}).backgroundImage")
    covers = page.run(
        f"[...{chart}.querySelectorAll('rect')].map((at) => [at.x, at.width])"
        ".map((lengths) => lengths.map((length) => length.baseVal.value))"
    )
    assert covers[-1][0] - sum(covers[-2]) >= 60


def test_a_new_problem_shows_while_the_page_is_scrolled_down(page, backend):
    page.emulate(**VIEWS["phone"])
    page.wait("#segments td")
    page.run("document.querySelector('#traffic').scrollIntoView()")
    assert page.texts("#reminder") == []
    backend.show(FAULTS["no carrier"]().nodes)
    page.wait("#reminder", "carrier")
    assert page.run("document.querySelector('#reminder').getBoundingClientRect().top") == 0
    page.run("scrollTo(0, 0)")
    wait_until_equal(lambda: page.texts("#reminder"), [])


def test_a_phone_shows_all_of_a_flow(page, backend):
    address = "2001:db8:aaaa:bbbb:cccc:dddd:eeee:1000"
    backend.answers["flows"]["flows"][0] |= {"dst": address, "nat_dst": address}
    page.emulate(**VIEWS["phone"])
    search(page, "")
    page.wait("#flow-list", "443")
    flows = "document.querySelector('#flow-list')"
    assert page.run(f"{flows}.scrollWidth <= {flows}.clientWidth")


# ---- hostile text and the keyboard -------------------------------------------------------------


def test_text_from_rules_and_peers_stays_text(tab, backend):
    answers = backend.answers
    problem = {"scope": "gw2", "problem": HOSTILE, "severity": "failure", "do": HOSTILE}
    answers["status"] |= {"healthy": False, "problems": [problem]}
    answers["status"]["notes"] = [{"node": "gw2", "source": "hafwd", "note": HOSTILE}]
    answers["status"]["reports"][1]["roles"] = {"main": HOSTILE}
    answers["history"]["moves"][0]["why"] = HOSTILE
    answers["rules"]["rules"][0]["rule"] = answers["rules"]["counters"][0]["counter"] = HOSTILE
    answers["flows"] = ApiError("invalid", HOSTILE)
    answers["policy"]["rows"][0]["settings"] |= {"comment": HOSTILE, "nft": HOSTILE}
    answers["refused"]["groups"][0]["comment"] = HOSTILE
    answers["trace"]["steps"][0]["text"] = HOSTILE
    answers["diff"]["files"][0]["lines"] = [f"+{HOSTILE}"]
    answers["diff"]["meaning"][0]["text"] = HOSTILE
    answers["revisions"]["revisions"][0]["comment"] = HOSTILE
    add_revision(backend)
    sign_in(tab)
    places = {
        "revisions": ("#revision-list", "#diff-list"),
        "rules": ("#policy-list", "#rule-list"),
        "refusals": ("#refusal-list",),
        "trace": ("#trace-list",),
        "flows": ("#flow-summary",),
        "overview": (".remedy", "#notes", "#picture", "#timeline"),
    }
    go(tab, "revisions")
    click(tab, "#diff-form button")
    trace(tab)
    search(tab, "tcp")
    for view, selectors in places.items():
        go(tab, view)
        for selector in selectors:
            tab.wait(selector, HOSTILE_SHOWN)
    tab.wait(".condition h2", MARKUP)
    assert tab.run("document.querySelectorAll('main img, main script').length") == 0
    photograph(tab, "hostile")


@pytest.mark.parametrize(
    ("view", "last"),
    [
        ("overview", "#segments td"), ("flows", "#flows"), ("refusals", "#refusal-list td"),
        ("trace", "#trace"), ("rules", "#policy-list td"), ("revisions", "#revision-list td"),
    ],
)  # fmt: skip
def test_the_tab_key_reaches_every_control(page, backend, view, last):
    backend.show(FAULTS["no carrier"]().nodes)
    page.wait(".condition summary")
    go(page, view)
    page.wait(last)
    if view == "rules":
        page.wait("#rule-list td")
    controls = "a, button, input, select, summary, [tabindex='0']"
    page.run("window.seen = new Set(); addEventListener('focusin', (at) => seen.add(at.target))")
    page.run("document.querySelector('#sign-out').focus()")
    count = len(page.texts(controls))
    for _ in range(count - 1):
        page.press("Tab")
    assert page.run("seen.size") == count
