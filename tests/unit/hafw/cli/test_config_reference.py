"""Test that the committed configuration reference and schemas match the models."""

import json

import pytest

from docs.generate.configuration import pages
from tests.support.paths import ROOT

FOLDER = ROOT / "docs/reference"


@pytest.mark.parametrize("name", sorted(pages()))
def test_reference_is_up_to_date(name):
    written = (FOLDER / name).read_text()
    assert written == pages()[name], "run python -m docs.generate.configuration"


def test_every_key_has_a_meaning():
    """Every declared key needs a description in the reference."""
    for name in ("cluster.md", "policy.md"):
        rows = [line for line in pages()[name].splitlines() if line.startswith("| `")]
        keys = [row for row in rows if row.count("|") == 5]
        assert len(keys) > 20
        assert [row for row in keys if row.endswith("|  |")] == []


def test_schemas_are_json_and_closed():
    for name in ("cluster.schema.json", "policy.schema.json"):
        schema = json.loads(pages()[name])
        assert schema["additionalProperties"] is False
        assert all(s["additionalProperties"] is False for s in schema["$defs"].values())
