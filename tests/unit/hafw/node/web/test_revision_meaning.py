"""Test that the HTTP API says what a revision means, as `hafwctl config diff` does."""

from hafw.cli.config import meaning as command
from hafw.config.load import read_cluster
from hafw.node.web.revision_diff import RevisionTexts
from hafw.node.web.revision_meaning import compare_meaning
from hafw.revisions.policy_files import MAIN
from tests.support.paths import ROOT

CLUSTER = (ROOT / "hafw/lab/cluster.yaml").read_text()
OUT = "{from: lan, to: wan, action: accept}"
SMB = "{from: wan, to: lan, tcp: 445, action: accept}"


def policy(*rules):
    return f"zones: {{lan: [lan], wan: [wan]}}\nrules: [{', '.join(rules)}]\n"


def compared(old, new):
    return compare_meaning(*(RevisionTexts(CLUSTER, {"mine.yaml": text}) for text in (old, new)))


def test_the_rows_are_those_of_the_command():
    texts = policy(OUT), policy(SMB)
    rows, warnings = compared(*texts)
    assert rows == command.compare_meaning(*(({MAIN: t}, read_cluster(CLUSTER)) for t in texts))
    assert [row["verdict"] for row in rows] == ["accepted", "refused"]
    assert warnings == []


def test_a_reordering_has_no_rows_and_the_same_policy_no_meaning():
    assert compared(policy(OUT, SMB), policy(SMB, OUT)) == ([], [])
    assert compared(policy(OUT), policy(OUT)) == (None, [])


def test_a_policy_that_cannot_be_read_is_not_quoted():
    rows, [warning] = compared(policy(OUT), policy("{from: SECRET, action: accept}"))
    assert rows is None
    assert "SECRET" not in warning
