"""Support for structs that were released as dataclasses, some with other fields than today."""

# ruff: noqa: N805  (ruff does not know that StructMeta is a metaclass)

from __future__ import annotations

import dataclasses
from functools import cache
from inspect import Parameter, Signature
from typing import Any

import msgspec


class ReleasedFields(msgspec.StructMeta):
    """The metaclass of a struct's subclass that takes the arguments of a release.

    The subclass defines a static method ``released``, which takes those arguments and returns the
    struct's fields by name. The structs that hafw builds count as instances of the subclass."""

    def __call__(cls: Any, *arguments: Any, **keywords: Any) -> Any:
        """Build an instance from the released arguments."""
        return super().__call__(**cls.released(*arguments, **keywords))

    @property
    def __signature__(cls: Any) -> Signature:
        return Signature.from_callable(cls.released)

    def __instancecheck__(cls, instance: object) -> bool:
        is_adapter = "released" in vars(cls)
        return type.__instancecheck__(cls.__mro__[1] if is_adapter else cls, instance)

    def __init__(cls: Any, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        if "released" in vars(cls):
            current = cls.__mro__[1]
            twin = as_dataclass(cls)
            cls.__dataclass_fields__ = twin.__dataclass_fields__
            cls.__dataclass_params__ = twin.__dataclass_params__
            cls.__eq__ = lambda self, other: (
                isinstance(other, current) and _values(self, current) == _values(other, current)
            )
            cls.__ne__ = lambda self, other: not cls.__eq__(self, other)
            cls.__hash__ = lambda self: hash(current(*_values(self, current)))
            cls.__reduce__ = lambda self: (_rebuild, (type(self), msgspec.structs.astuple(self)))


def _values(struct: Any, kind: Any) -> list[Any]:
    """Return the values of those fields of a struct that the class `kind` has."""
    return [getattr(struct, name) for name in kind.__struct_fields__]


def _rebuild(kind: Any, values: tuple[Any, ...]) -> Any:
    """Build a struct from today's fields, for `pickle` and `copy.deepcopy`."""
    return msgspec.StructMeta.__call__(kind, *values)


def with_arguments(current: Any, released: str, **added: object) -> Any:
    """Return a static method ``released`` for a struct whose fields were renamed or inserted.

    `released` has one word per argument, which is OLD=NEW for one that was renamed. `added` has
    the values of new fields that have no default."""
    names = {word.partition("=")[0]: word.rpartition("=")[2] for word in released.split()}
    defaults = _defaults(current)
    signature = Signature(
        [
            Parameter(
                old, Parameter.POSITIONAL_OR_KEYWORD, default=defaults.get(new, Parameter.empty)
            )
            for old, new in names.items()
        ]
    )

    def fields(*arguments: Any, **keywords: Any) -> dict[str, Any]:
        given = signature.bind(*arguments, **keywords).arguments
        return added | {names[name]: value for name, value in given.items()}

    vars(fields)["__signature__"] = signature
    return staticmethod(fields)


def _defaults(kind: Any) -> dict[str, Any]:
    """Return the defaults of a struct's fields. A factory is wrapped in an object of msgspec's."""
    pairs = zip(kind.__struct_fields__[::-1], kind.__struct_defaults__[::-1], strict=False)
    return {name: default for name, default in pairs if default is not msgspec.NODEFAULT}


@cache
def as_dataclass(kind: Any) -> Any:
    """Return a dataclass with the same fields and defaults as a struct or a named tuple."""
    if issubclass(kind, tuple):
        named: Any = kind
        names = named._fields
        defaults = named._field_defaults
        frozen = True
    else:
        names = kind.__struct_fields__
        defaults = _defaults(kind)
        frozen = kind.__struct_config__.frozen
    if isinstance(kind, ReleasedFields):
        names = kind.__signature__.parameters
        defaults = {
            n: parameter.default
            for n, parameter in names.items()
            if parameter.default is not parameter.empty
        }
    types: dict[str, Any] = {}
    for base in reversed(kind.__mro__):
        types |= vars(base).get("__annotations__", {})
    fields = []
    for name in names:
        default = defaults.get(name, dataclasses.MISSING)
        how = {"default_factory": default.factory} if hasattr(default, "factory") else {}
        keyword_only = name not in kind.__match_args__ and not isinstance(kind, ReleasedFields)
        field = dataclasses.field(kw_only=keyword_only, **how or {"default": default})
        fields.append((name, types.get(name, Any), field))
    return dataclasses.make_dataclass(kind.__name__, fields, frozen=frozen, repr=False)
