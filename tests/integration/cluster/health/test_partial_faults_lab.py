"""Test a running cluster in which a spare segment has failed for both gateways."""

import json
import re
import subprocess

import pytest

from hafw.lab.config_files import default_config_file
from tests.support.commands import hafwctl
from tests.support.network import on
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.gate("features"),
    pytest.mark.timeout(600),
    pytest.mark.usefixtures("lab_alone"),
]
MORE = """\
      spare: [198.18.3.254]
      guest: [198.18.4.254]
    optional_segments: [guest]
    upstream:
      spare: {address: 198.18.3.99}
      wan: {address: 198.51.100.10}
lease: {heartbeat_ms: 100, lease_ms: 1000}
damping: {losses: 0}"""
SEGMENTS = r"""\g<0>      spare: {device: spare0, addresses: [198.18.3.\1/24]}
      guest: {device: guest0, addresses: [198.18.4.\1/24]}
"""
BOUND_S = 30


def port(node, device, change):
    """Change the switch port of a gateway's interface."""
    on("sw", f"ip link set {node}-{device} {change}")


def status():
    return json.loads(hafwctl("status", "--json").stdout)


def has(cluster, node, code, segment):
    found = cluster.leased(node).conditions
    return any(at.code == code and at.fields["segment"] == segment for at in found)


def wait_until_any_loss_is_survived():
    wait_for(
        lambda: str(status()["survival"]),
        lambda: {row["survives"] for row in status()["survival"]} == {True},
        BOUND_S,
    )


def wait_until_held_by(cluster, node):
    wait_for(f"{node} is ACTIVE", lambda: cluster.holders() == [node], BOUND_S)
    ping = ("ping", "-c1", "-W1", "198.51.100.10")
    wait_for("it forwards", lambda: cluster.execute("client", *ping)[0] == 0, BOUND_S)


def test_a_shared_fault_blocks_nothing_and_an_optional_one_moves_nothing(tmp_path):
    text = re.sub(r"    id: ([12])\n    segments:\n", SEGMENTS, default_config_file().read_text())
    with own_lab(tmp_path, MORE, cluster=text) as lab:
        cluster = Site(lab)
        wait_for(
            "nobody answers on the spare segment",
            lambda: all(has(cluster, at, "upstream_check_fails", "spare") for at in lab.gateways),
            BOUND_S,
        )
        first, second = cluster.active(), cluster.backup()

        port(first, "guest0", "down")
        wait_for(
            "a warning", lambda: has(cluster, first, "optional_segment_fault", "guest"), BOUND_S
        )
        wait_until_any_loss_is_survived()
        of_guest = [row for row in status()["problems"] if "guest" in row["fields"].values()]
        assert {row["severity"] for row in of_guest} == {"look"}
        assert cluster.holders() == [first]

        # The WAN switch dies behind a live port, which only the upstream check can show.
        shown = subprocess.check_output(
            ["ip", "-n", "hafw-sw", "-j", "link", "show", f"{first}-wan0"]
        )
        port(first, "wan0", "nomaster")
        wait_until_held_by(cluster, second)
        wait_for(
            "the loss of the new holder would not be survived",
            lambda: (
                {at["survives"] for at in status()["survival"] if at["losing"] == second}
                == {False}
            ),
            BOUND_S,
        )
        port(first, "wan0", f"master {json.loads(shown)[0]['master']}")

        for node in (first, second):
            port(node, "spare0", "down")
            wait_for(
                "no carrier",
                lambda at=node: has(cluster, at, "segment_no_carrier", "spare"),
                BOUND_S,
            )  # type: ignore[misc]
        wait_for(
            "a failover would hurt only the guests",
            lambda: (
                {row["cause"] for row in status()["survival"] if not row["survives"]}
                == {f"the optional segment guest does not work on {first}"}
            ),
            BOUND_S,
        )
        drain = hafwctl("node", "drain", second, "--yes")
        assert drain.returncode == 0, drain.stderr
        wait_until_held_by(cluster, first)

        wait_until_any_loss_is_survived()
        unsynced_claims = cluster.leased(second).counters.get("unsynced_claims")
        lab.power_off(first)
        wait_until_held_by(cluster, second)
        assert cluster.leased(second).counters.get("unsynced_claims") == unsynced_claims
