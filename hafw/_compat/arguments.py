"""Constructors that take a struct's fields in their released order and under released names."""

from __future__ import annotations

from collections.abc import Callable
from inspect import Parameter, Signature
from typing import Any, TypeVar

Built = TypeVar("Built")


def with_arguments(
    build: Callable[..., Built], released: str, **added: object
) -> Callable[..., Built]:
    """Return a constructor that takes the `released` arguments and passes `added` ones too.

    `released` has one word per argument, which is OLD=NEW for one that was renamed."""
    names = {word.partition("=")[0]: word.rpartition("=")[2] for word in released.split()}
    signature = Signature([Parameter(name, Parameter.POSITIONAL_OR_KEYWORD) for name in names])

    def construct(*arguments: Any, **keywords: Any) -> Built:
        given = signature.bind_partial(*arguments, **keywords).arguments
        return build(**added, **{names[name]: value for name, value in given.items()})

    vars(construct)["__signature__"] = signature
    return construct
