"""Read docs/tutorial.md as a list of things that its reader does. Pure, once the page is read.

| on the page | what it becomes |
| --- | --- |
| a block whose first line is `# /etc/...` | a `File`; a `diff` block changes the earlier text |
| `gw1# command` in a block without a language | a `Command`, with the output that follows it |
| `<!-- test: words -->` | an `Action` for what the text asks for, such as pulling a cable |
"""

import re
from typing import NamedTuple

from tests.support.paths import ROOT

PAGE = ROOT / "docs/tutorial.md"
CLUSTER, POLICY = "/etc/hafw/cluster.yaml", "/etc/hafw/policy.yaml"
_ITEM = re.compile(
    r"^```(?P<language>\w*)\n(?P<block>.*?)^```$"
    r"|<!-- test: (?P<action>.+?) -->",
    re.MULTILINE | re.DOTALL,
)
_PROMPT = re.compile(r"^ *(\w+)[#$] (.+?)( +# must fail)?$", re.MULTILINE)


class File(NamedTuple):
    """The whole text of a file after the reader has created or edited it."""

    path: str
    text: str
    is_new: bool


class Command(NamedTuple):
    """A command line, and the lines of its output that the page shows."""

    host: str
    line: str
    must_fail: bool = False
    shown: tuple[str, ...] = ()

    def is_met_by(self, exit_code, output):
        """Return True if the exit code and the output are as shown. `...` matches any text."""
        lines = [" ".join(line.split()) for line in output.splitlines()]
        patterns = [
            ".*".join(map(re.escape, " ".join(line.split()).split("..."))) for line in self.shown
        ]
        is_printed = all(any(re.fullmatch(each, line) for line in lines) for each in patterns)
        return is_printed and bool(exit_code) == self.must_fail


class Action(NamedTuple):
    """Something that the reader does without a command on the page."""

    words: str


def items_of(page):
    """Return the files, commands and actions in the text of a page, in order."""
    items: list[File | Command | Action] = []
    texts: dict[str, str] = {}
    for found in _ITEM.finditer(page):
        if words := found["action"]:
            items.append(Action(words))
        elif found["language"] == "":
            items += _commands_in(found["block"])
        elif found["language"] not in (None, "text"):
            header, _, body = found["block"].partition("\n")
            assert header.startswith("# /etc/"), f"the block names no file: {header}"
            path, is_new = header[2:], found["language"] != "diff"
            texts[path] = found["block"] if is_new else patched(texts[path], body)
            items.append(File(path, texts[path], is_new))
    return items


def patched(text, diff):
    """Apply a diff whose hunks are separated by `...`. Each must fit in exactly one place."""
    for hunk in diff.split("...\n"):
        lines = hunk.splitlines(keepends=True)
        assert all(line[0] in " +-" for line in lines), f"a line has no mark:\n{hunk}"
        old, new = ("\n" + "".join(at[1:] for at in lines if at[0] != mark) for mark in "+-")
        assert text.count(old) == 1, f"this fits in {text.count(old)} places:\n{hunk}"
        text = text.replace(old, new)
    return text


def _commands_in(block):
    commands: list[Command] = []
    for line in block.splitlines():
        if found := _PROMPT.match(line):
            commands.append(Command(found[1], found[2], bool(found[3])))
        else:
            commands[-1] = commands[-1]._replace(shown=(*commands[-1].shown, line))
    return commands
