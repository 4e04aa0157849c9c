"""Wait for the self-test's MAC probes during setup, and offer `own_mac` where they fail."""

from __future__ import annotations

import sys
import time
from functools import partial

import click

from hafw.base.conditions import self_test
from hafw.base.durable import write_output
from hafw.base.errors import HafwError, RefusedError
from hafw.cli.config.revision import apply_revision
from hafw.cli.scope import find_scope
from hafw.cli.setup_start import POLL_S, retry_refusals
from hafw.cli.status import collect
from hafw.kernel.hypervisor import detect_hypervisor
from hafw.status.attraction import foreign_macs
from hafw.tools.setup.adapt import with_own_mac
from hafw.tools.setup.node_files import (
    CLUSTER,
    NodeFiles,
    config_directory,
    read_config_file,
    read_included_files,
)
from hafw.tools.setup.templates import own_mac_line

PROBES_S = 20.0
"""How long to wait for the probes with a spare MAC. A segment without probes has no result."""


def refused_segments(node: str) -> list[str]:
    """Return the segments on which a gateway's port is known to refuse the virtual MAC."""
    deadline = time.monotonic() + PROBES_S
    while True:
        try:
            scope = find_scope(node, config_directory() / CLUSTER)
            config = scope.config()
            document = collect(scope)
        except HafwError:
            return []  # The wait for a healthy cluster reports this error.
        results: list[tuple[str, str]] = []
        for name in config.nodes:
            results += foreign_macs(config, document, name).items()
        refused = {segment for segment, result in results if result == "refused"}
        untested = {segment for segment, result in results if result == "untested"}
        for row in document["problems"]:  # A report that is too long keeps only the problems.
            if row["code"] == self_test.MAC_REFUSED.code:
                refused |= untested & {str(row["fields"]["segment"])}
        is_pending = config.self_test.spare_mac and untested - refused
        if not is_pending or time.monotonic() > deadline:
            return sorted(refused)
        time.sleep(POLL_S)


def offer_own_mac(
    node: str, segments: list[str], running: NodeFiles | None, *, agreed: bool, ask: bool
) -> None:
    """Put the segments into `own_mac` if the operator agrees. Raises RefusedError otherwise."""
    places = " and ".join(segments)
    hypervisor = detect_hypervisor()
    setting = hypervisor.setting if hypervisor else "allow it in the switch's port security"
    click.echo(
        f"A gateway's port refuses the virtual MAC on {places}. To keep that MAC, {setting}. "
        "hafw can use the cards' own MACs instead, if the hosts honour gratuitous ARP.",
        err=True,
    )
    scope = find_scope(node, config_directory() / CLUSTER)
    policy = scope.config().policy
    old = read_config_file(CLUSTER)
    files = old, read_config_file(policy), read_included_files(policy)
    # An apply would also put the operator's drafts into force.
    is_unedited = running and files == (running.cluster, running.policy, running.named)
    new = with_own_mac(old, segments) if is_unedited else None
    problem = f"the virtual MAC does not pass on {places}: change the ports, or"
    if new is None:
        line = own_mac_line(segments).strip()
        raise RefusedError(f"{problem} add `{line}` to the group and run hafwctl config apply")
    if not agreed and ask and sys.stdin.isatty():
        agreed = click.confirm(f"Use the cards' own MACs on {places}?", default=True, err=True)
    if not agreed:
        raise RefusedError(f"{problem} run hafwctl setup --own-mac-if-needed")
    write_output(scope.config_file, new.encode())
    retry_refusals(partial(apply_revision, scope, yes=True))
