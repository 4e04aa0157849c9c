"""Test that the `hafwctl` command lines in the manual are valid.

A command that is named in a sentence or a table must be at least a prefix of a valid one.
"""

import re
import shlex
from contextlib import suppress
from pathlib import Path

import click
import pytest

from hafw.cli.main import cli

ROOT = Path(__file__).resolve().parents[3]
REFERENCES = (
    "failover",
    "network", "replication", "revisions", "rules",
    "self-test",
)  # fmt: skip
PAGES = [
    ROOT / "README.md",
    ROOT / "CHANGELOG.md",
    ROOT / "docs/internals/lab.md",
    *sorted((ROOT / "docs").glob("*.md")),
    *(ROOT / f"docs/reference/{name}.md" for name in REFERENCES),
    *sorted((ROOT / "docs/operating").glob("*.md")),
]
LINE = re.compile(r"^\w+# (?:.* )?hafwctl (.+?)(?: +(?:&&|\||>).*)?$", re.MULTILINE)
REMOTE = re.compile(r"vagrant ssh \w+ -c '(.+)'$", re.MULTILINE)
SHOWN = [
    (page, line) for page in PAGES for line in LINE.findall(REMOTE.sub(r"\1", page.read_text()))
]
NAMED = sorted(
    {
        (page, " ".join(named.split()))
        for page in PAGES
        for named in re.findall(r"(?<!`)`hafwctl\s([^`]+?)(?:\s&&[^`]*)?`", page.read_text())
    }
)


def parse(arguments):
    """Parse the arguments as click would, without running the command."""
    command: click.Command = cli
    context = click.Context(cli, info_name="hafwctl", **cli.context_settings)
    while isinstance(command, click.Group):
        if command.invoke_without_command and (not arguments or arguments[0].startswith("-")):
            break
        if not arguments:
            raise click.MissingParameter(ctx=context, param_type="command")
        found = command.get_command(context, arguments[0])
        assert found is not None, arguments
        command, arguments = found, arguments[1:]
        context = click.Context(command, parent=context)
    command.make_context("hafwctl", arguments, parent=context.parent)


@pytest.mark.parametrize(
    ("page", "line"), SHOWN, ids=[f"{page.name}: {line}" for page, line in SHOWN]
)
def test_what_a_page_shows_is_a_command(page, line, monkeypatch):
    # The files exist only on a node.
    monkeypatch.setattr(click.Path, "convert", lambda _self, value, *_: value)
    parse(shlex.split(line, comments=True))


@pytest.mark.parametrize(
    ("page", "named"), NAMED, ids=[f"{page.name}: {named}" for page, named in NAMED]
)
def test_what_a_page_names_is_a_command_or_its_beginning(page, named, monkeypatch):
    monkeypatch.setattr(click.Path, "convert", lambda _self, value, *_: value)
    with suppress(click.MissingParameter, click.BadOptionUsage):  # Prose may omit a value.
        parse(shlex.split(named))


def test_there_are_such_lines_and_a_wrong_one_is_found():
    assert len(SHOWN) > 30
    with pytest.raises(click.UsageError):
        parse(["node", "add", "--ys", "wit"])
    with pytest.raises(AssertionError):
        parse(["cluster", "voter"])
