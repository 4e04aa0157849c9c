"""Test that a script's rollback admits a revoked VPN peer only with consent."""

import click
import pytest
from click.testing import CliRunner

from hafw.cli.config import revision
from hafw.ledger.decisions import Decision
from hafw.revisions.result import RevisionResult


@pytest.mark.parametrize(
    ("readmitted", "answer", "goes_on"),
    [
        (("a peer",), "", False),
        (("a peer",), "n\n", False),
        (("a peer",), "y\n", True),
        ((), "", True),
    ],
)
def test_consent_is_sent_only_after_a_yes(monkeypatch, readmitted, answer, goes_on):
    consents = []

    def request(_paths, request, **_):
        consents.append(request.may_restart)
        return RevisionResult(Decision(), changed=True, readmitted=readmitted)

    @click.command()
    def rollback():
        revision.change_revision(None, "rollback", yes=False)

    monkeypatch.setattr(revision, "require_root", lambda: None)
    monkeypatch.setattr(revision, "running_gateway", lambda _: None)
    monkeypatch.setattr(revision, "send_request", request)
    monkeypatch.setattr(revision, "own_sessions", lambda _: ())
    done = CliRunner().invoke(rollback, input=answer)
    assert consents == ([False, True] if goes_on else [False]), done.exception
    assert (done.exit_code == 0) == goes_on
