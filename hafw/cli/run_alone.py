"""The steps of `hafwctl node run-alone`, which lets a gateway forward without a majority."""

from __future__ import annotations

import time

import click

from cluster.health.look_sockets import find_holder, plan_looks
from hafw.base.conditions.leased import (
    ERA_FILE_UNWRITABLE,
    NO_NEIGHBOUR_ANSWERS,
    VIP_ANSWERED,
    VOTERS_FILE_UNWRITABLE,
)
from hafw.base.errors import RefusedError, StateError
from hafw.base.ipc.messages import LeasedStatus, RunAloneRequest
from hafw.base.paths import NodePaths
from hafw.cli.scope import Scope
from hafw.cli.show.outcome import changing, confirm
from hafw.cli.voters import ask_leased
from hafw.config.attraction import group_interfaces
from hafw.config.model import ClusterConfig
from hafw.kernel.neighbours.budget import ArpBudget
from hafw.runtime.clients.client import LocalClient, Unavailable
from hafw.runtime.clients.namespace import node_namespace
from hafw.tools.setup.vrid import listen_for_vrids

POLL_S = 0.1
ACTIVE_S = 30.0
"""How long the gateway may take to become ACTIVE, in addition to two leases."""


def run_alone(scope: Scope, config: ClusterConfig, *, listen_s: float | None, yes: bool) -> None:
    """Check, ask, and make the scope's only gateway the sole voter. Raises HafwError."""
    (name,) = scope.nodes
    leased = ask_leased(scope)[1]
    if leased.sole_voter == name and not (_is_stopped_by_disk(leased) or _is_held_back(leased)):
        click.echo(f"{name} already needs no other node's vote", err=True)
        return
    _request(name, dry_run=True)
    if listen_s is None:
        listen_s = config.lease.announce_interval_s + 1
    if listen_s:
        click.echo(f"listening for another ACTIVE gateway for {listen_s:g} s", err=True)
        _listen(config, name, listen_s)
        _request(name, dry_run=True)
    click.echo(
        f"{name} hears no ACTIVE gateway, but it cannot tell a dead gateway from one that is cut "
        "off. If another gateway still runs, both will forward (split brain). Make sure that the "
        f"unreachable gateways are switched off, and connect them to {name} before they start "
        f"again. {name} will run alone, also after a reboot, until it reaches a majority.",
        err=True,
    )
    confirm(f"Let {name} run alone?", yes=yes)
    with changing():
        _request(name, dry_run=False)
    _wait_until_active(scope, config, name)


def _is_held_back(leased: LeasedStatus) -> bool:
    """Return True if a look on the wire keeps the gateway from taking a group."""
    kinds = VIP_ANSWERED, NO_NEIGHBOUR_ANSWERS
    return any(condition.kind in kinds for condition in leased.conditions)


def _is_stopped_by_disk(leased: LeasedStatus) -> bool:
    """Return True if a group has no holder, and the gateway cannot store an era to claim it."""
    is_unwritable = any(condition.kind is ERA_FILE_UNWRITABLE for condition in leased.conditions)
    return is_unwritable and not all(group.holder_id for group in leased.groups)


def _request(name: str, *, dry_run: bool) -> None:
    """Send the request to hafw-leased. Raises HafwError unless that accepts it."""
    reply = LocalClient(NodePaths(name)).ask_voters(RunAloneRequest(dry_run))
    if isinstance(reply, Unavailable):
        raise StateError(f"{reply.reason}; if hafw was upgraded, restart hafwd first")
    if reply.reason:
        raise RefusedError(f"{name} may not run alone: {reply.reason}; nothing was changed")


def _listen(config: ClusterConfig, name: str, seconds: float) -> None:
    """Raise RefusedError if another machine announces the virtual MAC of one of the groups.

    On a segment in `own_mac`, only the VIPs show a holder. A card may prune the announcements, so
    the holder is also asked.
    """
    vips = {
        (interface.parent, vip): config.groups[interface.group].vrid or 0
        for interface in group_interfaces(config, name)
        if interface.own_mac
        for vip in interface.vips
    }
    devices = [port.device for port in config.nodes[name].segments.values()]
    try:
        with node_namespace(name, NodePaths(name)):
            vrids = listen_for_vrids(devices, seconds, vips)
            answered = find_holder(plan_looks(config, name), ArpBudget(name))
    except OSError as error:
        raise StateError(
            f"cannot listen on the segments: {error.strerror}; --listen 0 skips this check"
        ) from None
    for group_name, group in config.groups.items():
        if name in group.order and group.vrid in vrids:
            used = f"a VIP or VRID {group.vrid}" if group.own_mac else f"VRID {group.vrid}"
            raise RefusedError(
                f"another machine uses {used} of group {group_name}, so a gateway is "
                "probably ACTIVE; nothing was changed. If that machine is an unrelated router, "
                "--listen 0 skips this check"
            )
        if answered is not None and answered.group == group.index:
            raise RefusedError(
                f"another gateway answers for group {group_name} on {answered.segment}, so it is "
                "ACTIVE; nothing was changed"
            )


def _wait_until_active(scope: Scope, config: ClusterConfig, name: str) -> None:
    """Wait until the gateway's groups have a holder. Raises StateError if that takes too long."""
    wanted = {group.index for group in config.groups.values() if name in group.order}
    deadline = time.monotonic() + ACTIVE_S + 2 * config.lease.base_ms / 1000
    while True:
        time.sleep(POLL_S)
        leased = ask_leased(scope)[1]
        if wanted <= {group.group for group in leased.groups if group.holder_id}:
            break
        if time.monotonic() >= deadline:
            raise StateError(f"{name} may run alone, but is not ACTIVE yet: see hafwctl status")
    for group_name, group in config.groups.items():
        for status in leased.groups:
            if status.group == group.index and status.holder_id:
                holder = config.node_name(status.holder_id)
                click.echo(f"group {group_name} is ACTIVE on {holder}", err=True)
    unwritable = ERA_FILE_UNWRITABLE, VOTERS_FILE_UNWRITABLE
    if any(condition.kind in unwritable for condition in leased.conditions):
        click.echo("the state files cannot be written: repeat this after a restart", err=True)
