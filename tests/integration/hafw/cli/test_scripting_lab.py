"""Test `changed` and `--dry-run` against the daemons of a lab."""

import json
import socket

import pytest

from hafw.kernel.netns import entered
from tests.support.commands import hafwctl
from tests.support.own_lab import FOLDER, own_lab
from tests.support.site import Site

pytestmark = [pytest.mark.integration, pytest.mark.long]
POLICY = (FOLDER / "policy.yaml").read_text()


@pytest.fixture(scope="module")
def lab(lab_alone, tmp_path_factory):
    timers = "lease: {heartbeat_ms: 100, lease_ms: 1000}"
    with own_lab(tmp_path_factory.mktemp("scripting"), timers) as made:
        yield made


def run(words, code=0):
    done = hafwctl(*words.split(), "--json")
    assert done.returncode == code, done.stdout + done.stderr
    return json.loads(done.stdout)


def changed(words, code=0):
    """Run a command, and return `changed`, on which all rows must agree."""
    document = run(words, code)
    rows = document if isinstance(document, list) else [document]
    assert {row["dry_run"] for row in rows} == {"--dry-run" in words}
    [value] = {row["changed"] for row in rows}
    return value


def changes_once(words):
    runs = [f"{words} --dry-run", words, f"{words} --dry-run", words]
    assert [changed(one) for one in runs] == [True, True, False, False]


def test_policies(lab, tmp_path):
    first, second, bad = (tmp_path / f"{name}.yaml" for name in ("first", "second", "bad"))
    first.write_text(POLICY)
    second.write_text(
        POLICY.replace("rules:\n", "rules:\n  - {from: wan, udp: 9, action: drop}\n")
    )
    bad.write_text(POLICY.replace("rules:\n", "rules:\n  - {from: nowhere, action: drop}\n"))
    changes_once(f"config apply {first}")
    assert changed(f"config apply {bad}", 1) is False
    assert run(f"config diff {second}")["differs"] is True

    changes_once(f"config apply {second} --local --node gw2")
    changes_once(f"config apply {first}")

    assert changed(f"config apply {second} --confirm 10m")
    assert changed(f"config apply {first} --dry-run", 1) is False
    assert changed("config rollback --dry-run --flush-changed")
    assert changed("config confirm --dry-run")
    assert run("config history")[-1]["state"] == "on trial"
    assert changed("config confirm")
    changes_once(f"config show --to {tmp_path / 'copy'}")
    assert list(run("policy show --text")["texts"].values()) == [second.read_text()]


def test_live_lists(lab):
    changes_once("set add blocked 100.64.0.0/24 2001:db8:bad::1")
    changes_once("set replace blocked 100.64.0.0/25")
    changes_once("set del blocked 100.64.0.7")


def test_flows_and_groups(lab):
    holder = Site(lab).active()
    [backup] = set(lab.gateways) - {holder}
    with entered(f"hafw-{holder}"), socket.socket(type=socket.SOCK_DGRAM) as sender:
        sender.sendto(b"x", ("192.0.2.10", 7777))
    delete = "conntrack delete -p udp --dport 7777"
    assert run(f"{delete} --dry-run") == [{"ended": 1, "changed": True, "dry_run": True}]
    assert changed(f"{delete} --yes")
    assert changed(f"{delete} --yes", 1) is False

    assert changed(f"sync resync {backup} --dry-run")
    assert changed(f"sync resync {holder} --dry-run", 1) is False
    changes_once(f"group move main {backup} --yes --wait 10")
    changes_once(f"node maintenance {holder} --yes")
    changes_once(f"node online {holder}")
