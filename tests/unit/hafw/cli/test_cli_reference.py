"""Test that the committed command reference is complete and matches the commands."""

from __future__ import annotations

import re
import subprocess
import sys

import click
import pytest
from click.testing import CliRunner

from docs.generate.commands import commands, main, page
from docs.generate.configuration import main as main_of_config
from hafw.cli.main import _COMMANDS
from tests.support.paths import ROOT

FILE = ROOT / "docs/reference/commands.md"


def test_the_page_is_up_to_date():
    # In a new process: click caches a command's help option, also when a test invokes it directly.
    program = "from docs.generate.commands import page; print(page(), end='')"
    generated = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert FILE.read_text() == generated, "run python -m docs.generate.commands"


def test_every_command_and_every_option_says_what_it_does():
    named = set()
    for name, command, _ in commands():
        named.add(name.split()[1])
        assert command.help, name
        for parameter in command.params:
            if isinstance(parameter, click.Option):
                assert parameter.help, f"{name}: {parameter.name}"
    assert named == set(_COMMANDS)


def test_an_option_is_explained_once_and_named_where_it_can_be_given():
    before, *sections = page().split("\n## ")
    assert len(sections) == len(list(commands()))
    for section, (name, command, _) in zip(sections, commands(), strict=True):
        assert section.startswith(name)
        for option in command.params:
            if isinstance(option, click.Option):
                written = option.opts[0]
                assert written in section, f"{name}: {written}"
                explained = re.search(rf"^ .*{written}\b.*  \S", section, re.MULTILINE)
                assert explained or f"\n{written} " in before, f"{name}: {written}"


@pytest.mark.parametrize("writes", [main, main_of_config])
def test_asked_for_help_it_writes_no_file(writes, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for said in ("--help", "--yes"):
        assert CliRunner().invoke(writes, [said]).output.startswith("Usage:")
    assert not list(tmp_path.iterdir())
