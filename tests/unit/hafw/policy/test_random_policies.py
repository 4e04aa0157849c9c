"""Test that the random policies, with which the model meets the kernel, use the whole schema."""

from typing import get_args

import pytest
from pydantic import BaseModel

from hafw.lists.list_sources import SOURCE_KEYS
from hafw.policy.schema.model import Policy
from tests.support.random_policies import random_policy

pytestmark = pytest.mark.system
POLICIES = 1000
"""As many as `tests.fuzz.policy_model` tries. The test ends as soon as all keys are used."""
LIST_KEYS = {*SOURCE_KEYS, "file", "live", "segment", "suffix"}
"""The keys of an address list, which has a parser of its own."""


def models_in(annotation):
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield annotation
    for argument in get_args(annotation):
        yield from models_in(argument)


def schema_keys(model, path=()):
    """Yield the path of each key of a model, and of the models in it."""
    for name, field in model.model_fields.items():
        own = *path, field.alias or name
        yield own
        for inner in models_in(field.annotation):
            yield from schema_keys(inner, own)


def used_keys(model, written, path=()):
    """Yield the paths of the keys that a value has. A disabled entry uses no other key."""
    if isinstance(written, list):
        for entry in written:
            yield from used_keys(model, entry, path)
    elif isinstance(written, dict):
        fields = {field.alias or name: field for name, field in model.model_fields.items()}
        for key, value in ({"disabled": True} if written.get("disabled") else written).items():
            if key not in fields:  # It is the name of an entry.
                yield from used_keys(model, value, path)
                continue
            yield *path, key
            for inner in models_in(fields[key].annotation):
                yield from used_keys(inner, value, (*path, key))


def test_the_random_policies_use_every_key(tmp_path):
    unused = {*schema_keys(Policy), *(("addresses", key) for key in LIST_KEYS)}
    for seed in range(POLICIES):
        _, policy = random_policy(seed, tmp_path)
        unused.difference_update(used_keys(Policy, policy))
        for listed in policy["addresses"].values():
            unused.difference_update(("addresses", key) for key in listed)
        if not unused:
            break
    assert not unused, "use these keys in tests/support/random_policies.py"
