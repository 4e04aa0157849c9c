"""Generate the man pages from the commands' help texts and the manual's emergency page."""

from __future__ import annotations

import re
import runpy
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
EMERGENCY = ROOT / "docs/emergency.md"
WIDTH = 78
HAFWCTL = """\
Inspects and controls a cluster of Linux gateways that behave as one stateful firewall.
Run it as root, on any node. Results go to standard output, messages to standard error."""
CODES = "0 success, 1 refused or unhealthy, 2 wrong usage, 3 state unknown (status)."
HAFWD = """\
hafwd prepares the machine, loads the policy and starts the other daemons of a node:
hafw-leased, which decides who is ACTIVE and opens and closes the gate; hafw-syncd, which copies
connections to the other gateways; hafw-raftd, which stores the state that the cluster agrees on.
Only hafwd starts them. If hafwd dies they keep running, and the next hafwd adopts them."""
SIGNALS = """\
SIGTERM stops all daemons: leases are handed over first. SIGHUP loads the policy again.
SIGUSR1 stops hafwd alone. SIGUSR2 takes a stored local revision. No signal puts an edited
file into force."""
FILES = """\
/etc/hafw/cluster.yaml  the cluster; /usr/share/doc/hafw/reference has every key
/etc/hafw/policy.yaml   its policy
/etc/hafw/NODE          the node's keys
/etc/default/hafw       the node's name, if it is not the host's
/var/lib/hafw/NODE      state and logs"""


def pages(hafwd: Path, version: str) -> dict[str, str]:
    """Return the roff source of each man page by file name. `hafwd` is run for its help."""
    help_texts = runpy.run_path(str(ROOT / "docs/generate/commands.py"))["help_texts"]
    common, commands = help_texts(WIDTH)
    parts = [
        _head("hafwctl", "inspect and control a firewall cluster", version),
        ".SH SYNOPSIS\n.B hafwctl\n.I COMMAND\n[\\fIOPTIONS\\fR]",
        f".SH DESCRIPTION\n{_escape(HAFWCTL)}",
        f".SH COMMON OPTIONS\n{_verbatim(common)}",
        ".SH COMMANDS",
        *(f".SS {_escape(name)}\n{_verbatim(help_text)}" for name, _, help_text in commands),
        f".SH EXIT STATUS\n{_escape(CODES)}",
        ".SH SEE ALSO\n.BR hafwd (8),\n.BR hafw\\-emergency (7),\n/usr/share/doc/hafw",
    ]
    done = subprocess.run(
        [hafwd, "--help"], capture_output=True, text=True, check=True, env={"COLUMNS": str(WIDTH)}
    )
    daemon = [
        _head(
            "hafwd, hafw-leased, hafw-syncd, hafw-raftd", "a node of a firewall cluster", version
        ),
        f".SH SYNOPSIS\n{_verbatim(done.stdout.rstrip())}",
        f".SH DESCRIPTION\n{_escape(HAFWD)}",
        f".SH SIGNALS\n{_escape(SIGNALS)}",
        f".SH FILES\n{_verbatim(FILES)}",
        ".SH SEE ALSO\n.BR hafwctl (8),\n.BR hafw\\-emergency (7),\n/usr/share/doc/hafw",
    ]
    return {
        "hafwctl.8": "\n".join(parts) + "\n",
        "hafwd.8": "\n".join(daemon) + "\n",
        "hafw-emergency.7": emergency_page(EMERGENCY.read_text(), version),
    }


def emergency_page(markdown: str, version: str) -> str:
    """Convert the emergency page to roff. Raises ValueError for a block of an unknown kind."""
    parts = [
        _head("hafw-emergency", "restore a firewall cluster's service", version, section=7),
        ".nh\n.ad l",  # Hyphenation would change the commands and paths in the text.
        *(_block(block) for block in markdown.strip().split("\n\n")),
        ".SH SEE ALSO\n.BR hafwctl (8),\n.BR hafwd (8)",
    ]
    return "\n".join(parts) + "\n"


def _block(block: str) -> str:
    """Convert a heading, a code block without empty lines, a flat list or a paragraph to roff."""
    if code := re.fullmatch(r"```\n(.*)\n```", block, re.DOTALL):
        return f".PP\n.RS 4\n{_verbatim(code[1])}\n.RE\n.nh"  # .EE turns hyphenation on.
    if re.fullmatch(r"(\d+\. .+(\n|\Z))+", block):
        steps = (line.split(" ", 1) for line in block.splitlines())
        return "\n".join(f".IP {number} 4\n{_inline(text)}" for number, text in steps)
    if re.search(r"^ *(```|###|[|>]|\d+\. | - )", block, re.MULTILINE):
        raise ValueError(f"cannot convert this Markdown to a man page:\n{block}")
    if block.startswith("# "):
        return ".SH DESCRIPTION"
    if block.startswith("## "):
        return f".SH {_escape(block.removeprefix('## ').upper())}"
    if block.startswith("- "):
        items = block.removeprefix("- ").split("\n- ")
        return "\n".join(f".IP \\(bu 2\n{_inline(item)}" for item in items)
    return f".PP\n{_inline(block)}"


def _inline(markdown: str) -> str:
    """Convert running text to roff. A link to another page names the installed file."""
    text = " ".join(markdown.split())
    text = re.sub(r"\[([^]]+)\]\(#[^)]+\)", r"**\1**", text)
    text = re.sub(r"\[([^]]+)\]\(([^)#]+)[^)]*\)", r"\1 (/usr/share/doc/hafw/\2)", text)
    return re.sub(r"(`|\*\*)(.+?)\1", r"\\fB\2\\fR", _escape(text))


def _head(names: str, what: str, version: str, section: int = 8) -> str:
    """Return the title line and the NAME section of a man page."""
    first = names.partition(",")[0]
    title = f'.TH {first.upper()} {section} "" "hafw {version}"'
    return f"{title}\n.SH NAME\n{_escape(names)} \\- {_escape(what)}"


def _escape(text: str) -> str:
    """Escape plain text for roff."""
    escaped = text.replace("\\", "\\e").replace("-", "\\-")
    return re.sub(r"^(?=[.'])", r"\\&", escaped, flags=re.MULTILINE)


def _verbatim(text: str) -> str:
    """Format text as a roff example block, which keeps its line breaks and spaces."""
    return f".EX\n{_escape(text)}\n.EE"
