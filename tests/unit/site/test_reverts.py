"""Test that the site test's reverted fixes still fit the product's source."""

import ast

import pytest

from tests.site.reverts import REVERTS, source_without
from tests.support.paths import ROOT


@pytest.mark.parametrize("name", REVERTS)
def test_a_revert_changes_the_code_of_its_file(name):
    for file in REVERTS[name]:
        fixed = (ROOT / file).read_text()
        assert ast.dump(ast.parse(source_without(name, file))) != ast.dump(ast.parse(fixed))
