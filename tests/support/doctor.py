"""Helpers for the tests of `hafwctl doctor`."""

from hafw.cli.doctor.text import as_text, command_lines
from tests.support.network import run


def shell(script, host=None):
    """Run a script here or on a host of the lab, which then sees its own devices in /sys."""
    enter = ["ip", "netns", "exec", f"hafw-{host}"] if host else []
    return run(*enter, "sh", "-ec", script)


def pasted(row):
    """Return the commands of a finding, wrapped as a narrow terminal shows them."""
    return "\n".join(line for command in row["commands"] for line in command_lines(command, 50))


def found(document):
    """Return the checks that have findings, and assert that no subject is unknown."""
    assert [row for row in document["subjects"] if row["unknown"]] == []
    return [row["check"] for row in document["findings"]]


def is_found_and_cured(look, plant, check, cure, host=None):
    """Plant a fault, and assert that doctor finds it and that the suggested commands fix it.

    `cure` is "typed" if those commands suffice, and "fix" if --fix must work too. Any other value
    is a script that the operator has to run in addition.
    """
    assert found(look()) == []
    shell(plant, host)
    document = look(fix=cure != "fix")
    print(as_text(document, 80))  # noqa: T201 to be looked at, with -s
    assert (found(document), document["fixes"]) == ([check], [])
    shell(pasted(document["findings"][0]), host)
    if cure not in ("fix", "typed"):
        shell(cure, host)
    assert found(look()) == []
    if cure == "fix":
        shell(plant, host)
        assert [(row["check"], row["error"]) for row in look(fix=True)["fixes"]] == [(check, "")]
        assert found(look()) == []
