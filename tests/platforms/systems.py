"""Run commands in the Debian systems of `debian/inside`."""

import re
import subprocess

from tests.support.paths import ROOT

RELEASE = ROOT / "dist/release"


def inside(system, script, *options):
    """Run a shell script in a system, and require that it succeeds."""
    command = [ROOT / "debian/inside", *options, system, "sh", "-exc", script]
    subprocess.run(command, stdin=subprocess.DEVNULL, check=True)


def fresh_system(system, packages, script, source=RELEASE):
    """Install packages on a minimal Debian, run a script in `source`, and return the root."""
    install = f"apt-get update -qq\napt-get install -qq --no-install-recommends {packages}"
    inside(system, f"{install} >/dev/null\n{script}", "--fresh", "--source", source)
    return ROOT / "build/debian" / system


def section(page, heading):
    """Return the text of a section of the manual."""
    text = (ROOT / "docs" / page).read_text()
    return text.split(f"# {heading}\n")[1].partition("\n## ")[0]


def commands(text):
    """Return the commands that a section shows after a node's prompt, as a script."""
    found = re.findall(r"(?m)^\w+# (.+)$", text)
    assert found
    return "\n".join(found) + "\n"
