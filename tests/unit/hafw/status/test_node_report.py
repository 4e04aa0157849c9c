"""Test that a node's report is bounded in size and readable by other releases."""

import msgspec

from hafw.status.report import (
    REPORT_BYTES,
    GroupReport,
    NodeReport,
    ProblemReport,
    RouteReport,
    change_checksum,
    decode_report,
    encode_report,
)

REPORT = NodeReport(
    "gw1", "gateway", "0.1.0",
    groups=[GroupReport("main", "BACKUP", True, "", 2)],
    problems=[ProblemReport("gw1", "repaired: hv1-lan (12 s ago)")],
    routes=RouteReport("ab", 1, ["default via 192.0.2.9"]),
)  # fmt: skip


def test_another_release_may_say_more_or_less():
    later = msgspec.msgpack.encode(
        {"node": "gw1", "news": [1, 2], "groups": [{"name": "main", "mood": "good"}]}
    )
    found = decode_report(later)
    assert found == NodeReport("gw1", groups=[GroupReport("main")])
    assert decode_report(encode_report(REPORT)) == REPORT
    assert decode_report(b"\xc1") is None
    assert decode_report(msgspec.msgpack.encode({"node": 7})) is None


def test_it_has_a_bound_and_loses_names_before_words():
    long = msgspec.structs.replace(
        REPORT, routes=RouteReport("ab", 4000, [f"10.0.{n}.0/24 via lan" for n in range(4000)])
    )
    found = decode_report(encode_report(long))
    assert found is not None
    assert found.routes == RouteReport("ab", 4000)
    assert found.problems == REPORT.problems
    words = [ProblemReport("gw1", "x" * 900) for _ in range(30)]
    packed = encode_report(msgspec.structs.replace(REPORT, problems=words, problem_count=30))
    assert len(packed) <= REPORT_BYTES
    found = decode_report(packed)
    assert found is not None
    assert 0 < len(found.problems) < 30
    assert found.problem_count == 30
    assert len(encode_report(msgspec.structs.replace(REPORT, unfit=["x" * 9000]))) < REPORT_BYTES


def test_only_what_matters_is_told_at_once():
    older = ProblemReport("gw1", "repaired: hv1-lan (13 s ago)")
    lagging = GroupReport("main", "BACKUP", True, "", 7)
    same = msgspec.structs.replace(REPORT, problems=[older], groups=[lagging])
    assert change_checksum(same) == change_checksum(REPORT)
    active = GroupReport("main", "ACTIVE", True)
    other = msgspec.structs.replace(REPORT, groups=[active])
    assert change_checksum(other) != change_checksum(REPORT)
