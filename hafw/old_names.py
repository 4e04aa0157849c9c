"""Keep the module, function and class names of earlier releases importable.

An import hook resolves modules that have moved, and gives every module of the project a
``__getattr__`` for the names that have left it. Both use the table `hafw/_compat/aliases.txt`,
which is read only when a program asks for something that does not exist.

Renamed methods and attributes are listed in `hafw/_compat/members.txt`. The hook adds them to
their classes as properties when it has loaded a module. That table also lists the classes that
were released as dataclasses, which the functions of `dataclasses` must still accept.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import cache
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from operator import attrgetter
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

TABLE = Path(__file__).with_name("_compat") / "aliases.txt"
MEMBERS = TABLE.with_name("members.txt")
WHOLE_MODULE = "*"
"""The name under which the table lists the successor of a module."""
DATACLASSES = "@dataclass"
"""The word that starts a row of former dataclasses in the table of members."""
_PACKAGES = ("hafw.", "cluster.", "sync.")


@cache
def read_aliases() -> dict[str, dict[str, tuple[str, str]]]:
    """Return the table as released module -> released name -> current module and name."""
    table: dict[str, dict[str, tuple[str, str]]] = {}
    for line in TABLE.read_text().splitlines():
        if not line.startswith("#"):
            released, current, *names = line.split()
            for name in names:
                old = name.partition("=")[0]
                new = name.rpartition("=")[2]
                table.setdefault(released, {})[old] = (current, new)
    return table


@cache
def read_members() -> dict[str, list[list[str]]]:
    """Return the renamed members as current module -> rows of a class and its OLD=NEW pairs."""
    table: dict[str, list[list[str]]] = {}
    for line in MEMBERS.read_bytes().decode().splitlines():
        if not line.startswith("#"):
            module, *row = line.split()
            table.setdefault(module, []).append(row)
    return table


def _adapter(path: str) -> Any:
    """Import ``module:name`` from `hafw._compat`. The default module is `members`."""
    module, name = path.split(":")
    return getattr(import_module(f"hafw._compat.{module or 'members'}"), name)


class _DataclassAttribute:
    """A class attribute that `dataclasses` looks for, which is built on first use."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, _instance: object, owner: type) -> Any:
        return getattr(_adapter("arguments:as_dataclass")(owner), self._name)


def _member_alias(path: str) -> property:
    """Build a property that reads and writes the member at a dotted path.

    The path ``module:name`` stands for a method or property in that module of `hafw._compat`."""
    if ":" in path:
        return property(
            lambda self: _adapter(path).__get__(self),
            lambda self, value: _adapter(path).__set__(self, value),
        )
    owner, _, name = path.rpartition(".")

    def write(self: object, value: object) -> None:
        setattr(attrgetter(owner)(self) if owner else self, name, value)

    return property(attrgetter(path), write)


def names_of(package: str, home: str | None = None) -> Callable[[str], Any]:
    """Build the ``__getattr__`` that finds the names which have left a module or package.

    Names that the table does not list are taken from the module `home`, if one is given."""

    def find(name: str) -> Any:
        # `from package import module` asks for the attribute before it imports the module.
        if not name.startswith("__") and not _is_submodule(package, name):
            if f"{package}.{name}" in read_aliases() and name in read_aliases().get(package, {}):
                return import_module(f"{package}.{name}")  # A `_CallableModule`.
            if alias := read_aliases().get(package, {}).get(name):
                return getattr(import_module(alias[0]), alias[1])
            if home is not None:
                return getattr(import_module(home), name)
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    return find


def _is_submodule(package: str, name: str) -> bool:
    """Return True if the package has a submodule of this name."""
    path = getattr(sys.modules.get(package), "__path__", None)
    return bool(path) and PathFinder.find_spec(f"{package}.{name}", path) is not None


class _CurrentModuleLoader(SourceFileLoader):
    """The standard loader of source files, which also adds the released names."""

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        """Create the module with a ``__getattr__`` that finds its released names."""
        module = ModuleType(spec.name)
        vars(module)["__getattr__"] = names_of(spec.name)
        return module

    def exec_module(self, module: ModuleType) -> None:
        """Run the module, and give its classes the released names of their members."""
        super().exec_module(module)
        for first, *words in read_members().get(self.name, ()):
            for word in words:
                if first == DATACLASSES:
                    for name in ("__dataclass_fields__", "__dataclass_params__"):
                        setattr(vars(module)[word], name, _DataclassAttribute(name))
                else:
                    old, new = word.split("=")
                    setattr(vars(module)[first], old, _member_alias(new))


class _CallableModule(ModuleType):
    """A module of one release whose name was that of a function in another."""

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        return self.__wrapped__(*arguments, **keywords)


class _MovedModuleLoader:
    """The loader of a released module that has moved, or was merged into another."""

    def __init__(self, successor: str) -> None:
        self._successor = successor

    def create_module(self, _spec: ModuleSpec) -> None:
        """Let Python create an ordinary empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Bind the old name to the successor itself, or to a copy if their names differ."""
        name = module.__name__
        successor = import_module(self._successor)
        package, _, last = name.rpartition(".")
        if function := read_aliases().get(package, {}).get(last):
            module.__class__ = _CallableModule
            vars(module)["__wrapped__"] = getattr(import_module(function[0]), function[1])
        elif len(read_aliases()[name]) == 1 and not hasattr(module, "__path__"):
            sys.modules[name] = successor
            return
        vars(module).update(
            (key, value)
            for key, value in vars(successor).items()
            if not key.startswith("__") and f"{name}.{key}" not in read_aliases()
        )
        for old, (home, new) in read_aliases()[name].items():
            if old != WHOLE_MODULE:
                setattr(module, old, getattr(import_module(home), new))

    def get_code(self, _name: str) -> CodeType | None:
        """Support ``python -m``, by which an older hafwd or package script starts its workers."""
        from importlib.util import find_spec  # Importing it costs every daemon some milliseconds.

        spec = find_spec(self._successor)
        assert spec is not None, self._successor
        assert isinstance(spec.loader, SourceFileLoader), self._successor
        return spec.loader.get_code(spec.name)


class _Finder:
    """The import finder for all modules below `hafw`, `cluster` and `sync`."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, _target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Find a current module on disk, or else a released module in the alias table."""
        if not name.startswith(_PACKAGES):
            return None
        spec = PathFinder.find_spec(name, path)
        # A directory without a loader is what an upgrade has left of a package: its bytecode.
        if spec is not None and spec.loader is not None:
            if type(spec.loader) is SourceFileLoader:
                spec.loader = _CurrentModuleLoader(name, spec.loader.path)
            return spec
        table = read_aliases()
        if successor := table.get(name, {}).get(WHOLE_MODULE):
            loader: Any = _MovedModuleLoader(successor[0])
            is_package = any(other.startswith(f"{name}.") for other in table)
            return ModuleSpec(name, loader, is_package=is_package)
        return None


def install() -> None:
    """Install the import hook, unless it is installed already."""
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        # Other hooks, such as those of coverage tools, keep their precedence.
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _Finder())


__getattr__ = names_of(__name__)  # This module is loaded before the hook exists.
