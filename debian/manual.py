"""Generate the man pages hafwctl(8) and hafwd(8) from the commands' help texts."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

from hafw.cli.reference import help_texts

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
SIGTERM stops all daemons: leases are handed over first. SIGHUP loads the policy file again.
SIGUSR1 stops hafwd alone. SIGUSR2 makes this node alone take its current cluster.yaml, if all
changes can be made live, and only until the first hafwctl config apply, which is the way to change
a whole cluster."""
FILES = """\
/etc/hafw/cluster.yaml  the cluster; /usr/share/doc/hafw/reference has every key
/etc/hafw/policy.yaml   its policy
/etc/hafw/NODE          the node's keys
/etc/default/hafw       the node's name, if it is not the host's
/var/lib/hafw/NODE      state and logs"""


def pages(hafwd: Path, version: str) -> dict[str, str]:
    """Return the roff source of each man page by file name. `hafwd` is run for its help."""
    common, commands = help_texts(WIDTH)
    parts = [
        _head("hafwctl", "inspect and control a firewall cluster", version),
        ".SH SYNOPSIS\n.B hafwctl\n.I COMMAND\n[\\fIOPTIONS\\fR]",
        f".SH DESCRIPTION\n{_escape(HAFWCTL)}",
        f".SH COMMON OPTIONS\n{_verbatim(common)}",
        ".SH COMMANDS",
        *(f".SS {_escape(name)}\n{_verbatim(help_text)}" for name, _, help_text in commands),
        f".SH EXIT STATUS\n{_escape(CODES)}",
        ".SH SEE ALSO\n.BR hafwd (8),\n/usr/share/doc/hafw",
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
        ".SH SEE ALSO\n.BR hafwctl (8),\n/usr/share/doc/hafw",
    ]
    return {"hafwctl.8": "\n".join(parts) + "\n", "hafwd.8": "\n".join(daemon) + "\n"}


def _head(names: str, what: str, version: str) -> str:
    """Return the title line and the NAME section of a man page."""
    first = names.partition(",")[0]
    title = f'.TH {first.upper()} 8 "" "hafw {version}"'
    return f"{title}\n.SH NAME\n{_escape(names)} \\- {_escape(what)}"


def _escape(text: str) -> str:
    """Escape plain text for roff."""
    escaped = text.replace("\\", "\\e").replace("-", "\\-")
    return re.sub(r"^(?=[.'])", r"\\&", escaped, flags=re.MULTILINE)


def _verbatim(text: str) -> str:
    """Format text as a roff example block, which keeps its line breaks and spaces."""
    return f".EX\n{_escape(text)}\n.EE"
