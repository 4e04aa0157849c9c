"""Test that the site test's reverted fixes still fit the product's source."""

import ast

import pytest

from tests.site.plan import parse
from tests.site.reverts import REVERTS, SHORT_PLANS, source_without
from tests.support.paths import ROOT


@pytest.mark.parametrize("name", REVERTS)
def test_a_revert_changes_the_code_of_its_file(name):
    for file in REVERTS[name]:
        fixed = (ROOT / file).read_text()
        assert ast.dump(ast.parse(source_without(name, file))) != ast.dump(ast.parse(fixed))


@pytest.mark.parametrize("name", SHORT_PLANS)
def test_a_short_plan_belongs_to_a_revert_and_can_be_run(name):
    assert name in REVERTS
    assert parse(SHORT_PLANS[name]).steps
