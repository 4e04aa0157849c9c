"""Read attribute docstrings from the source. Python discards them, so they cost no memory."""

from __future__ import annotations

import ast
import inspect
import re
from itertools import pairwise
from types import ModuleType


def attribute_docstrings(owner: type | ModuleType) -> dict[str, str]:
    """Return the docstring of each attribute of a class or a module that has one."""
    body = ast.parse(inspect.getsource(owner)).body
    if isinstance(owner, type) and isinstance(body[0], ast.ClassDef):
        body = body[0].body
    found = {}
    for statement, following in pairwise(body):
        match statement, following:
            case (
                ast.AnnAssign(target=ast.Name(name)) | ast.Assign(targets=[ast.Name(name)]),
                ast.Expr(ast.Constant(str(text))),
            ):
                found[name] = inspect.cleandoc(text)
    return found


def listed_in_docstring(module: ModuleType, attribute: str) -> dict[str, str]:
    """Return the entries ``name: text`` that follow the summary of an attribute's docstring.

    Such a list describes things that cannot have docstrings, such as the items of a tuple.
    """
    _, _, entries = attribute_docstrings(module)[attribute].partition("\n\n")
    return dict(entry.split(": ", 1) for entry in re.split(r"\n(?! )", entries))


def markdown(docstring: str) -> str:
    """Return a docstring as one line of Markdown."""
    return " ".join(docstring.replace("``", "`").split())
