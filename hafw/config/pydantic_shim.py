"""Provide pydantic to the configuration models, or a lightweight stand-in for it.

A process that inherits its configuration from hafwd (`hafw.config.inherited`) never validates one.
There the same models are plain classes that hold the values, and pydantic is not imported.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any, Self

__all__ = [
    "BaseModel",
    "BeforeValidator",
    "ConfigDict",
    "Field",
    "PlainSerializer",
    "PlainValidator",
    "WithJsonSchema",
    "model_validator",
]

_GIVEN = "HAFW_CLUSTER_GIVEN"
INHERIT_ON_STDIN = {_GIVEN: "stdin"}
"""The environment of a child that inherits the configuration on its standard input."""


def inherit_on_fd(fd: int) -> dict[str, str]:
    """Return the environment of a child that inherits the configuration on descriptor `fd`."""
    return {_GIVEN: str(fd)}


def inherited_fd() -> int | None:
    """Return the descriptor of the inherited configuration, or None if there is none."""
    where = os.environ.get(_GIVEN, "")
    return 0 if where == "stdin" else int(where) if where.isdecimal() else None


def inherits_cluster() -> bool:
    """Return True if this process inherits its configuration instead of reading the file."""
    return inherited_fd() is not None


if TYPE_CHECKING or not inherits_cluster():
    from pydantic import (
        BaseModel,
        BeforeValidator,
        ConfigDict,
        Field,
        PlainSerializer,
        PlainValidator,
        WithJsonSchema,
        model_validator,
    )
else:

    class BaseModel:
        """A stand-in for pydantic's BaseModel that holds values without validating them."""

        def __init__(self, **values: Any) -> None:
            vars(self).update(values)

        def __eq__(self, other: object) -> bool:
            return type(self) is type(other) and vars(self) == vars(other)

        def __hash__(self) -> int:
            return hash(tuple(vars(self).values()))

        def __repr__(self) -> str:
            return f"{type(self).__name__}({vars(self)})"

        def model_copy(self, *, update: dict[str, Any]) -> Self:
            """Return a copy with the fields in `update` replaced."""
            return type(self)(**vars(self) | update)

    def Field(default: Any = None, **_: Any) -> Any:  # noqa: N802  # pydantic's name
        """Stand in for pydantic's `Field` by returning only the default value."""
        return default

    def _nothing(*_: Any, **__: Any) -> Any:
        """Stand in for pydantic's validators and decorators, with no effect."""
        return lambda method: method

    BeforeValidator = ConfigDict = PlainSerializer = PlainValidator = _nothing
    WithJsonSchema = model_validator = _nothing
