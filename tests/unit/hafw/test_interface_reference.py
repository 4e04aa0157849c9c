"""Test that the committed references of status keys, metrics and routes match the models."""

from docs.generate.interfaces import pages
from tests.support.paths import ROOT


def test_references_are_up_to_date():
    for name, generated in pages().items():
        written = (ROOT / "docs/reference" / name).read_text()
        assert written == generated, "run python -m docs.generate.interfaces"
