"""Test violated constraints as values."""

import copy
import pickle

import pytest
from pydantic import BaseModel, ValidationError, model_validator

from hafw.base.errors import ConstraintError, Violation
from hafw.config import problems


class Pair(BaseModel):
    low: int = 0

    @model_validator(mode="after")
    def _check(self):
        if self.low == 2:
            raise ConstraintError(Violation("low", "first\nlow: second"))
        raise ValueError("low: only looks like a path")


def problems_for(low):
    with pytest.raises(ValidationError) as raised:
        Pair(low=low)
    return list(problems.problems_of(raised.value, Pair, {"low": low}))


def test_a_violation_is_its_text_and_survives_a_copy():
    found = Violation("nodes.gw1.id", "is taken: by gw2")
    for one in (found, copy.deepcopy(found), pickle.loads(pickle.dumps(found))):
        assert one == "nodes.gw1.id: is taken: by gw2"
        assert (one.path, one.message) == ("nodes.gw1.id", "is taken: by gw2")


def test_the_text_of_a_message_does_not_decide_its_path():
    assert problems_for(2) == [(("low",), "first\nlow: second", None)]
    assert problems_for(3) == [((), "low: only looks like a path", None)]
