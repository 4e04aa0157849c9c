"""Test that the tutorial's files are valid after every edit, and end as the reference site's."""

from itertools import pairwise
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from hafw.revisions.validation import check_file
from tests.site.features import EXAMPLE
from tests.site.tutorial import (
    CLUSTER,
    PAGE,
    POLICY,
    Command,
    File,
    items_of,
    patched,
)

ITEMS = items_of(PAGE.read_text())
FILES = [item for item in ITEMS if isinstance(item, File)]
EXAMPLES = {
    CLUSTER: "cluster.yaml",
    POLICY: "policy.yaml",
    "/etc/dnsmasq.d/site.conf": "services/etc/dnsmasq.d/site.conf",
    "/etc/wireguard/wg0.conf": "services/etc/wireguard/wg0.conf",
}


def meaning(path, text):
    """Return a file's content without its comments and layout."""
    if path.endswith(".yaml"):
        return YAML(typ="safe").load(text)
    return [line for line in text.splitlines() if line and not line.startswith("#")]


def test_the_last_files_are_those_of_the_reference_site():
    names = {str(file.relative_to(EXAMPLE)) for file in EXAMPLE.rglob("*") if file.is_file()}
    assert {*EXAMPLES.values(), "README.md", "services/permissions.txt"} == names
    assert {file.path: meaning(file.path, file.text) for file in FILES} == {
        path: meaning(
            path, (EXAMPLE / name).read_text().replace("(secret)", "GATEWAY-PRIVATE-KEY")
        )
        for path, name in EXAMPLES.items()
    }


@pytest.mark.system
def test_the_files_pass_check_without_a_warning_after_every_edit(tmp_path):
    edits = [file for file in FILES if file.path in (CLUSTER, POLICY)]
    for number, file in enumerate(edits):
        (tmp_path / Path(file.path).name).write_text(file.text)
        if number == 0:  # There is no policy yet.
            continue
        for name in ("cluster.yaml", "policy.yaml"):
            report = check_file(tmp_path / name)
            assert (report.problems, report.warnings) == ([], []), file.text


def test_every_edit_is_put_in_force_at_once():
    following = {
        CLUSTER: Command("gw1", "hafwctl config apply"),
        POLICY: Command("gw1", "hafwctl config apply"),
    }
    for item, after in pairwise(ITEMS):
        if isinstance(item, File) and not item.is_new:
            assert after == following[item.path], item.text


def test_every_step_has_a_check():
    for step in PAGE.read_text().split("\n## ")[1:]:
        assert items_of(step.partition("**Check**")[2]), step


@pytest.mark.parametrize("diff", [" c\n+d\n", " a\n+d\n", "b\n+d\n", "+d\n"])
def test_a_diff_that_does_not_fit_in_one_place_is_refused(diff):
    assert patched("#\na\nb\na\n", "-b\n+c\n a\n...\n c\n+d\n") == "#\na\nc\nd\na\n"
    with pytest.raises(AssertionError):
        patched("#\na\nb\na\n", diff)


def test_a_command_needs_its_exit_code_and_its_output():
    [status, ping] = items_of("```\ngw1# status\ngw1  ACTIVE ...\npc$ ping  # must fail\n```\n")
    assert status.is_met_by(0, "healthy\ngw1 ACTIVE   yes\n")
    assert not status.is_met_by(1, "gw1 ACTIVE yes\n")
    assert not status.is_met_by(0, "gw1 BACKUP yes\ngw2 ACTIVE yes\n")
    assert (ping.line, ping.is_met_by(0, ""), ping.is_met_by(1, "")) == ("ping", False, True)
