"""hafwctl setup: turn bare machines into a tested cluster."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import fields, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hafw.base.durable import write_atomically
from hafw.base.errors import ConfigError, RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.cli.scope import require_root
from hafw.cli.show.outcome import outcome

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig
    from hafw.tools.setup.node_files import NodeFiles
    from hafw.tools.setup.plan import ClusterPlan, MachineInventory
    from hafw.tools.setup.wire import JoinFiles

HEALTHY_S = 600.0
"""How long to wait for a healthy cluster. hafwd may have to be started by hand on other nodes."""


def say(text: str) -> None:
    """Print a progress message to stderr."""
    click.echo(text, err=True)


def invite(name: str, token: str) -> None:
    """Print the join command for one node. With --json, stdout is kept for the document."""
    say(f"On {name}:")
    click.echo(f"hafwctl setup join {token}", err=outcome().json)
    sys.stdout.flush()


def print_pack_commands(config: ClusterConfig, names: list[str]) -> None:
    """Print the commands that copy the files of some nodes over ssh."""
    say("Run these here, in another terminal, where ssh reaches the nodes:")
    for name in names:
        address = next(iter(config.nodes[name].links.values())).address.ip
        line = f"hafwctl setup pack {name} | ssh root@{address} hafwctl setup join -"
        click.echo(line, err=outcome().json)


def handing_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add ``--by-hand`` and ``--valid`` to a command that gives other nodes their files."""
    command = click.option(
        "--valid",
        "minutes",
        type=click.IntRange(1, 24 * 60),
        default=60,
        show_default=True,
        metavar="MINUTES",
        help="How long to wait for the other nodes.",
    )(command)
    return click.option(
        "--by-hand", is_flag=True, help="Show how to copy the files over ssh, without a token."
    )(command)


_NO_START = click.option(
    "--no-start", is_flag=True, help="Only write the files and keys; do not start hafwd."
)
_PREPARE = click.option(
    "--prepare/--no-prepare",
    default=None,
    help="Change the settings of this machine that conflict with hafw: IP forwarding at boot, "
    "nftables.service, closed ports, a small connection table and the clock's slew rate.  "
    "[default: yes, after a question at a terminal]",
)


@click.group(invoke_without_command=True)
@click.option("--name", help="The cluster's name.")
@click.option("--node", envvar="HAFW_NODE", help="This node's name.  [default: the host's name]")
@click.option(
    "--segment",
    "segments",
    multiple=True,
    metavar="NAME=DEVICE",
    help="A network that carries user traffic, such as lan=eth1. If no segment has the default "
    "route, setup assumes that the one named wan leads to the Internet.  [default: proposed]",
)
@click.option(
    "--link",
    "links",
    multiple=True,
    metavar="DEVICE",
    help="A network between the nodes. It may be the device of a --segment.  [default: proposed]",
)
@click.option(
    "--gateway",
    "gateways",
    multiple=True,
    metavar="NAME[=ADDRESS,...]",
    help="Another gateway. Its devices, and any addresses that are not given, are discovered "
    "when it joins. With --routed all addresses are required, as in "
    "gw2=lan=10.1.2.10,wan=10.2.2.10.",
)
@click.option(
    "--witness",
    metavar="NAME[=ADDRESS,...]",
    help="The witness. Its address may be on a segment, such as the LAN.",
)
@click.option(
    "--no-witness", is_flag=True, help="Use two gateways without a witness: `quorum: two-node`."
)
@click.option(
    "--vip",
    "vips",
    multiple=True,
    metavar="ADDRESS",
    help="A VIP, on any segment. With --routed, the VIP is on the outside segment unless you "
    "write SEGMENT=ADDRESS. For a routed cluster without a VIP and without NAT, write `--vip -`.",
)
@click.option(
    "--routed",
    is_flag=True,
    help="The nodes are in different subnets or in a cloud, so all segments and links are routed.",
)
@click.option(
    "--inside",
    multiple=True,
    metavar="[SEGMENT=]NETWORK",
    help="With --routed: a network behind the routers of an inner segment.",
)
@click.option(
    "--vrid", type=click.IntRange(1, 255),
    help="The virtual router ID. No other router on the segments may use it.  [default: one that "
    "setup does not hear on the segments]",
)  # fmt: skip
@click.option(
    "--ssh-from",
    multiple=True,
    metavar="NETWORK",
    help="A network from which ssh to the gateways is allowed.  [default: the clients that are "
    "logged in now, or else the inner segments]",
)
@click.option(
    "--lease-ms",
    type=int,
    metavar="MS",
    help="A fixed length of the cluster's lease.  [default: the lease tunes itself]",
)
@click.option(
    "--spare-mac/--no-spare-mac",
    default=None,
    help="Let the self-test probe the ports with a spare MAC address, which can trip a switch's "
    "port security. --yes does not agree to this.  [default: asked at a terminal]",
)
@click.option(
    "--dhcp/--no-dhcp",
    default=None,
    help="Serve DHCP and DNS on the inner segments, with the package dnsmasq. --yes does not "
    "agree to this.  [default: asked at a terminal]",
)
@click.option(
    "--quorum",
    type=click.Choice(["strict", "majority", "take-over"]),
    metavar="VALUE",
    help="What a gateway may do without a majority: strict, majority or take-over. With "
    "take-over, each part of a split network can have an ACTIVE gateway.  [default: majority]",
)
@click.option(
    "--own-mac",
    multiple=True,
    metavar="SEGMENT",
    help="Use the cards' own MAC addresses on this segment, instead of the virtual MAC.",
)
@click.option(
    "--own-mac-if-needed",
    is_flag=True,
    help="Use the cards' own MAC addresses where the self-test finds that a port refuses the "
    "virtual MAC. --yes agrees to this too.",
)
@click.option(
    "--provider",
    "kind",
    type=click.Choice(["dhcp", "pppoe", "fixed", "none"]),
    help="How the Internet line gets its one address. With none, each gateway has an address of "
    "its own there.  [default: dhcp if the port has a DHCP lease; asked if it has no address]",
)
@click.option(
    "--provider-mac",
    "mac",
    metavar="MAC",
    help="The MAC that the provider sees: that of your former router, `card` for this machine's, "
    "or `new`.  [default: card if the port has a DHCP lease, or else new]",
)
@click.option(
    "--provider-address",
    "address",
    metavar="ADDRESS",
    help="With --provider fixed: the public address and its prefix length.  "
    "[default: that of the port]",
)
@click.option(
    "--provider-router",
    "router",
    metavar="ADDRESS",
    help="With --provider fixed: the provider's router.  [default: that of the default route]",
)
@click.option("--pppoe-user", "user", metavar="NAME", help="The user name for PPPoE.")
@click.option(
    "--pppoe-password-file",
    "password_file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="A file with the password for PPPoE, which setup copies.  [default: asked at a terminal]",
)
@click.option(
    "--ipv6/--no-ipv6",
    "delegates",
    default=None,
    help="Ask the provider for an IPv6 prefix, and give each inner segment a /64 of it.  "
    "[default: yes with DHCP and PPPoE]",
)
@click.option(
    "--yes",
    is_flag=True,
    help="Accept the proposals without asking.",
)
@click.option("--force", is_flag=True, help="Replace existing files.")
@_PREPARE
@_NO_START
@handing_options
@click.pass_context
def setup(
    ctx: click.Context, /, yes: bool, force: bool, no_start: bool, by_hand: bool, minutes: int,
    own_mac_if_needed: bool = False, prepare: bool | None = None, **flags: Any,
) -> None:  # fmt: skip
    """Configure, start and test a new cluster of this machine and others.

    Setup inspects this machine, proposes a configuration and asks for the rest. It offers to
    change the system's settings that conflict with hafw, and then prints a command for you to run
    on each other node. When the nodes have joined, setup starts hafwd and tests a switchover. If
    setup is interrupted, run it again. No file of hafw is replaced without --force.
    """
    if ctx.invoked_subcommand is not None:
        return
    require_root()
    _require_python()
    from hafw.cli.setup_dhcp import FirstFile, name_next_step, offer_dhcp
    from hafw.cli.setup_handover import hand_over_ports, require_programs
    from hafw.cli.setup_prepare import Preparation
    from hafw.cli.setup_prompter import Prompter
    from hafw.cli.setup_provider import LineFlags
    from hafw.cli.setup_questions import (
        SetupFlags,
        ask_about_surroundings,
        choose_quorum,
        plan_from_flags,
    )
    from hafw.config.load import read_cluster
    from hafw.tools.setup.discovery import read_machine
    from hafw.tools.setup.node_files import CLUSTER, config_directory

    if own_mac_if_needed and no_start:
        raise click.UsageError("--own-mac-if-needed tests a running cluster: leave out --no-start")
    line = LineFlags(**{key.name: flags.pop(key.name, None) for key in fields(LineFlags)})
    given = SetupFlags(**flags, line=line)
    resumes = (config_directory() / CLUSTER).exists() and not given.any and not force
    dnsmasq = FirstFile([], ())
    if resumes:
        files = existing_files(given.node, yes=yes)
        if files.policy:
            _require_gateway_machine()
        require_programs(files.cluster, files.node)
        check_ssh(files.policy, read_machine(), refuse=False)
    else:
        _require_gateway_machine()
        machine = read_machine()
        plan = plan_from_flags(machine, given, Prompter(by_terminal=not yes))
        # Piped answers must meet the same questions on every machine.
        person = Prompter(by_terminal=not yes and sys.stdin.isatty())
        plan = choose_quorum(plan, given)
        plan = ask_about_surroundings(plan, given, machine.hypervisor, person)
        if not plan.routed:
            plan = replace(plan, vrid=_choose_vrid(plan, given.vrid, force=force))
        plan = offer_dhcp(plan, machine, given.dhcp, ask=person.by_terminal)
        files = _write(plan, yes=yes, force=force)
        dnsmasq = FirstFile(list(plan.dhcp), machine.routers)
        dnsmasq.write(files.cluster)
    preparation = Preparation(prepare, may_ask=not yes, has_asked=not resumes)
    preparation.prepare_node(files.cluster, files.node, serves=not by_hand)
    if no_start:
        say("Pass --no-start to the other nodes too, or hafwd starts there when they join.")
    files = distribute(files, by_hand=by_hand, minutes=minutes)
    dnsmasq.write(files.cluster)
    hand_over_ports(files.cluster, files.node, starts=not no_start)
    if no_start:
        say("If you edit a node's files before its start, run there: hafwctl config apply --local")
    else:
        _start(ctx, files.node, ask=not yes, own_mac_if_needed=own_mac_if_needed or yes)
    is_closed = bool(files.policy) and _warn_if_nothing_is_forwarded(files.cluster, files.policy)
    if given.routed:
        say("Now make the routers send to the gateways: /usr/share/doc/hafw/operating/routed.md")
    elif no_start:
        say("Next, on every node: systemctl enable --now hafwd")
        if read_cluster(files.cluster).services:
            say("Then start the services, here: hafwctl config apply")
    elif files.policy and not is_closed:
        name_next_step(files.cluster)
    preparation.require_success()


def _require_python() -> None:
    """Raise RefusedError if hafwd cannot run with this interpreter."""
    from hafw.kernel.features import missing_from_python

    if lacking := missing_from_python():
        raise RefusedError(lacking[0])


def _require_gateway_machine(*, needs_btf: bool = True) -> None:
    """Raise RefusedError without root or BTF, because the gateway would never become healthy."""
    if os.geteuid() != 0:
        raise RefusedError(f"only root may set up a gateway (uid is {os.geteuid()})")
    if needs_btf:
        require_btf()


def require_btf() -> None:
    """Raise RefusedError if the kernel has no BTF."""
    from cluster.gate.own_packets import why_no_own_gate

    if why_no_own_gate():
        raise RefusedError(
            "this kernel has no BTF, which a gateway needs: boot one with CONFIG_DEBUG_INFO_BTF"
        )


def _choose_vrid(plan: ClusterPlan, given: int | None, *, force: bool) -> int:
    """Return the given VRID, with a warning if it is in use, or else one that is not in use.

    A repeated setup keeps the VRID of its cluster.yaml, because it might hear its own cluster.
    """
    from hafw.config.load import read_cluster
    from hafw.tools.setup import node_files, vrid

    if not force:
        with suppress(ConfigError):
            groups = read_cluster(node_files.read_config_file(node_files.CLUSTER)).groups
            if kept := given or next(
                (group.vrid for group in groups.values() if group.vrid), None
            ):
                return kept
    devices = [found.device for found in plan.nodes[0].segments.values() if found.addresses]
    say(f"listening for other virtual routers on {', '.join(devices)}")
    used: frozenset[int] = frozenset()
    try:
        used = vrid.listen_for_vrids(devices)
    except (OSError, StateError) as error:
        say(f"warning: cannot listen, so make sure that the VRID is free: {error}")
    if used:
        say(f"VRIDs in use: {', '.join(map(str, sorted(used)))}")
    if given in used:
        say(f"warning: another router uses VRID {given}; without --vrid, setup chooses a free one")
    return given or vrid.propose_vrid((vip for vips in plan.vips.values() for vip in vips), used)


def _warn_if_nothing_is_forwarded(cluster: str, policy: str) -> bool:
    """Return True if the policy forwards nothing, and print the rules for Internet access."""
    from hafw.config.document import parse_installed
    from hafw.config.load import read_cluster
    from hafw.policy.reader import validate_policy
    from hafw.revisions.validation import forwards_nothing
    from hafw.tools.setup.node_files import POLICY, config_directory
    from hafw.tools.setup.templates import outbound_rules

    file = config_directory() / POLICY
    if not forwards_nothing(validate_policy(parse_installed(str(file), policy))):
        return False
    say("NOTHING IS FORWARDED YET: no rule leads from one segment to another.")
    nodes = read_cluster(cluster).nodes.values()
    *inner, outside = dict.fromkeys(name for node in nodes for name in node.segments)
    if inner:
        say(f"If {outside} leads to the internet, {file} needs this:")
        say("\n".join(outbound_rules(inner, outside)))
        say(f"Then apply it: hafwctl config apply {file}")
    return True


def _write(plan: Any, *, yes: bool, force: bool) -> NodeFiles:
    """Check, confirm and install the first node's files. Raises HafwError and changes nothing."""
    from hafw.cli.setup_handover import require_programs
    from hafw.cli.setup_provider import password_path
    from hafw.tools.setup import node_files
    from hafw.tools.setup.templates import cluster_text, policy_text

    node = plan.nodes[0].name
    cluster = cluster_text(plan)
    policy = policy_text(plan)
    report = node_files.check_texts(cluster, policy)
    for warning in (*report.warnings, *(report.also.warnings if report.also else ())):
        say(f"warning: {warning}")
    require_programs(cluster, node)
    files = node_files.own_files(node, cluster, policy, "gateway")
    found = node_files.differences(node, cluster, policy, node_files.key_fingerprints(files.keys))
    if found and not force:
        node_files.refuse_to_overwrite(
            node, cluster, policy, node_files.key_fingerprints(files.keys)
        )
    if found:
        node_files.refuse_if_hafwd_runs(node)
    if not yes:
        say(f"\n{cluster}\n{policy}")
        click.confirm(
            f"Write this to {node_files.config_directory()}, with new keys?",
            default=True,
            abort=True,
            err=True,
        )
    for path in node_files.install_files(files):
        say(f"written: {path}")
    if plan.password:
        write_atomically(password_path(), f"{plan.password}\n".encode(), mode=0o600)
        say(f"written: {password_path()}, which each revision carries to the other gateways")
    return files


def existing_files(name: str | None, *, for_others: bool = False, yes: bool = False) -> NodeFiles:
    """Load this node's existing files to resume a setup, and propose a policy if there is none.

    With `for_others`, the policy and the keys must exist already. Raises HafwError.
    """
    import socket

    from hafw.config.load import read_cluster
    from hafw.tools.setup import node_files
    from hafw.tools.setup.plan import name_of_host

    cluster = node_files.read_config_file(node_files.CLUSTER)
    config = read_cluster(cluster)
    with_keys = [node for node in config.nodes if NodePaths(node).lease_key.exists()]
    node = name or (with_keys[0] if len(with_keys) == 1 else name_of_host(socket.gethostname()))
    where = node_files.config_directory() / node_files.CLUSTER
    if node not in config.nodes:
        raise RefusedError(
            f"{where} exists and has no node {node}: use --node to say which of "
            f"{', '.join(config.nodes)} this is, or --force to start over"
        )
    role = config.nodes[node].role
    policy_name = config.policy if for_others and role == "gateway" else node_files.POLICY
    if role == "witness":
        policy = node_files.NO_POLICY
        named = dict[str, str]()
    elif for_others or node_files.has_policy():
        policy = node_files.read_config_file(policy_name)
        named = node_files.read_included_files(policy_name)
    else:
        policy = _first_policy(config, node, yes=yes)
        named = {}
    report = node_files.check_texts(cluster, policy, named, is_installed=for_others)
    for warning in report.warnings:
        say(f"warning: {warning}")
    if for_others or with_keys:
        node_files.require_keys(node, role)
    if not for_others:
        say(f"this is {node} of {config.name}, by {where}")
    files = replace(node_files.own_files(node, cluster, policy, role), named=named)
    return node_files.with_policy_at(policy_name, files)


def check_ssh(policy: str, machine: MachineInventory, *, refuse: bool) -> None:
    """Warn if the policy closes a port of sshd.

    With `refuse`, raises RefusedError if somebody is logged in and no port would stay open.
    """
    from hafw.tools.setup.adapt import closed_ssh_ports

    closed = closed_ssh_ports(policy, machine.ssh_ports) if policy else []
    if not closed:
        return
    text = (
        f"sshd listens on port {', '.join(map(str, closed))} here, and no rule of policy.yaml "
        "accepts that port to self"
    )
    if refuse and machine.ssh and len(closed) == len(machine.ssh_ports):
        raise RefusedError(
            f"{text}, so hafwd would lock you out. Add such a rule on the first node and try "
            "again, or continue with --force"
        )
    say(f"warning: {text}")


def _first_policy(config: ClusterConfig, node: str, *, yes: bool) -> str:
    """Propose a policy for a cluster.yaml that has none, and return its text once confirmed."""
    from hafw.cli.setup_prompter import Prompter
    from hafw.cli.setup_questions import plan_from_config
    from hafw.tools.setup import node_files
    from hafw.tools.setup.discovery import read_machine
    from hafw.tools.setup.templates import policy_text

    policy = policy_text(
        plan_from_config(config, node, read_machine(), Prompter(by_terminal=not yes))
    )
    file = node_files.config_directory() / node_files.POLICY
    say(f"{file} is not there yet. Proposed:\n\n{policy}")
    if not yes:
        click.confirm("Write it?", default=True, abort=True, err=True)
    return policy


def distribute(files: NodeFiles, *, by_hand: bool, minutes: int) -> NodeFiles:
    """Install the files here and serve them to the other nodes, or print how to copy them.

    Returns this node's files, which may have been adapted to the others. Raises HafwError.
    """
    from hafw.base.process.instance import running_pid
    from hafw.config.load import read_cluster
    from hafw.tools.setup.node_files import install_files

    config = read_cluster(files.cluster)
    others = [name for name in config.nodes if name != files.node]
    install_files(files)
    if by_hand:
        print_pack_commands(config, others)
    elif running_pid(NodePaths(files.node), "hafwd") is not None:
        say("hafwd runs here. For a node that has no files yet: hafwctl setup --by-hand")
    elif config.nodes[files.node].role == "witness":
        raise RefusedError(f"{files.node} is the witness: run this on a gateway")
    else:
        return _serve_files(files, others, minutes)
    return files


def _start(ctx: click.Context, node: str, *, ask: bool, own_mac_if_needed: bool = False) -> None:
    """Start hafwd, wait for a healthy cluster, and try a move unless hafwd was running already."""
    from hafw.base.process.instance import running_pid
    from hafw.cli.setup_macs import offer_own_mac, refused_segments
    from hafw.cli.setup_start import (
        apply_services,
        print_warnings,
        start_hafwd,
        try_move,
        wait_until_healthy,
    )

    runs = running_pid(NodePaths(node), "hafwd") is not None
    start_hafwd(node, say)
    if not runs:
        apply_services(node, HEALTHY_S)
    while True:  # Each further round has fewer segments with a virtual MAC.
        try:
            wait_until_healthy(node, HEALTHY_S, say)
            refused = refused_segments(node)
            if not refused and not runs:
                try_move(ctx, node, ask=ask)
        except RefusedError:
            refused = refused_segments(node)
            if not refused:
                raise
        if not refused:
            break
        offer_own_mac(node, refused, stored_files(), agreed=own_mac_if_needed, ask=ask)
    print_warnings(node, say)


def _serve_files(files: NodeFiles, others: list[str], minutes: int) -> NodeFiles:
    """Print a join token for each other node, and send it its configuration and keys.

    Return the files as they were adapted to the interfaces that the joining nodes reported.
    """
    import asyncio

    from hafw.tools.setup.join_server import JoinServer

    say(
        "On each other node run `hafwctl setup join`, and paste the line for that node when it "
        "asks.\nThe line also works as a command, but then the token shows in ps and in the "
        "shell's history."
    )
    handing = JoinServer(files, others, good_for_s=60.0 * minutes, say=say, invite=invite)
    again = (
        "This node's files are written. To continue, run this command again, with --by-hand if "
        "there is no network"
    )
    try:
        asyncio.run(handing.run())
    except KeyboardInterrupt:
        raise RefusedError(f"not all nodes have their files. {again}") from None
    except RefusedError as error:
        raise RefusedError(f"{error}. {again}") from None
    return handing.files


@setup.command()
@click.argument("given", metavar="[TOKEN]", required=False)
@click.option("--force", is_flag=True, help="Replace existing files.")
@_PREPARE
@_NO_START
def join(given: str | None, force: bool, no_start: bool, prepare: bool | None = None) -> None:
    """Fetch this node's files from the first node, prepare this machine, and start hafwd.

    You get TOKEN when you run hafwctl setup, restore, node add or node replace on a gateway. A
    token is valid once, for one node. If TOKEN is omitted, it is read from standard input, which
    keeps it out of the process list. With "-", the output of hafwctl setup pack is read from
    standard input instead.
    """
    if given not in (None, "-"):
        _hide_argument(str(given))
    _require_own_directories()
    _require_python()
    from hafw.cli.setup_dhcp import warn_without_dnsmasq
    from hafw.cli.setup_handover import hand_over_ports, require_programs
    from hafw.cli.setup_prepare import Preparation
    from hafw.cli.setup_start import start_hafwd
    from hafw.tools.setup import node_files
    from hafw.tools.setup.discovery import read_machine
    from hafw.tools.setup.join_client import fetch, unpack
    from hafw.tools.setup.token import decode_token

    machine = read_machine()
    preparation = Preparation(prepare, may_ask=given != "-", has_asked=given is None)

    def before(texts: JoinFiles) -> None:
        """Refuse received files that are invalid, overwrite others or would lock out ssh."""
        if texts.policy:
            _require_gateway_machine(needs_btf=not force)
        new = texts.node, texts.cluster, texts.policy, texts.prints, texts.named
        if node_files.differences(*new):
            if not force:
                node_files.refuse_to_overwrite(*new)
            node_files.refuse_if_hafwd_runs(texts.node)
        report = node_files.check_texts(
            texts.cluster, texts.policy, texts.named, is_installed=True
        )
        for warning in report.warnings:
            say(f"warning: {warning}")
        require_programs(texts.cluster, texts.node)
        check_ssh(texts.policy, machine, refuse=not force)

    place = partial(node_files.install_files, with_named=True)
    if given == "-":
        from hafw.tools.setup.wire import JoinFiles as Given

        files = unpack(machine)
        prints = node_files.key_fingerprints(files.keys)
        before(Given(files.node, files.cluster, files.policy, prints, files.named))
        place(files)
    else:
        token = decode_token(_read_token() if given is None else given)
        if token.listens:
            preparation.open_port(token.port, token.addresses)
        files = fetch(token, machine, before=before, say=say, place=place)
    say(f"{files.node} has its files, in {node_files.config_directory()}")
    warn_without_dnsmasq(files.cluster, files.node)
    preparation.prepare_node(files.cluster, files.node)
    hand_over_ports(files.cluster, files.node, starts=not no_start)
    if not no_start:
        start_hafwd(files.node, say)
    preparation.require_success()


def _require_own_directories() -> None:
    """Raise RefusedError unless the user is root, or may store the files of a witness."""
    paths = NodePaths("node")
    lacking = [
        str(directory)
        for directory in (paths.etc.parent, paths.lib.parent, paths.run.parent)
        if not os.access(directory, os.W_OK, effective_ids=True)
    ]
    if lacking and os.geteuid() != 0:
        raise RefusedError(
            f"uid {os.geteuid()} cannot write to {', '.join(lacking)}: run this as root, or give "
            "a witness's user these directories"
        )
    require_root()


def _read_token() -> str:
    """Read the token alone, or the whole line that `hafwctl setup` shows."""
    if sys.stdin.isatty():
        line = str(click.prompt("Paste the line from the first node", hide_input=True, err=True))
    else:
        line = sys.stdin.readline()
    return line.strip().removeprefix("hafwctl setup join")


def _hide_argument(secret: str) -> None:
    """Overwrite an argument in the memory that ps reads: this process may wait for an hour."""
    with suppress(OSError):
        offset = Path("/proc/self/cmdline").read_bytes().find(secret.encode(errors="replace"))
        # Field 48 of proc_pid_stat(5), arg_start. The first two fields end at the parenthesis.
        start = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[45])
        if offset >= 0 and start:
            with Path("/proc/self/mem").open("r+b", buffering=0) as memory:
                memory.seek(start + offset)
                memory.write(b"x" * len(secret))


@setup.command()
@click.argument("name", metavar="NODE")
def pack(name: str) -> None:
    """Write NODE's files and keys to standard output, as input for `hafwctl setup join -`.

    Use this if the nodes have no network between them, or only ssh:

    \b
    hafwctl setup pack gw2 | ssh root@gw2 hafwctl setup join -
    """
    require_root()
    from hafw.tools.setup.join_client import pack as packed

    if sys.stdout.isatty():
        raise click.UsageError("these are keys: pipe them to ssh, or into a file on a memory disk")
    sys.stdout.buffer.write(packed(name, stored_files() or existing_files(None, for_others=True)))
    sys.stdout.flush()


def stored_files() -> NodeFiles | None:
    """Return what this gateway runs, if it has a stored revision. Raises HafwError."""
    from hafw.ledger.cluster_text import (
        config_if_valid,
        read_record,
        stored_head,
        waiting_revision,
    )
    from hafw.ledger.revisions import running_policy, stored_nodes
    from hafw.policy.sources import unpack
    from hafw.tools.setup import node_files

    names = [key.parent.name for key in node_files.config_directory().glob("*/sync.key")]
    stored = [name for name in names if name in stored_nodes()]
    if len(stored) != 1:
        return None
    paths = NodePaths(stored[0])
    waiting = waiting_revision(paths)
    record = waiting or read_record(paths)
    config = config_if_valid(record.text) if record else None
    policy_pack = waiting.policy if waiting else running_policy(paths)
    if not (record and config and policy_pack):
        return None
    if stored_head(paths).on_trial:
        raise RefusedError("a revision is on trial: confirm it or roll it back, and try again")
    node_files.require_keys(paths.node, "gateway")
    (_, policy), *named = unpack(policy_pack).items()
    files = node_files.own_files(paths.node, record.text, policy, "gateway")
    return node_files.with_policy_at(config.policy, replace(files, named=dict(named)))
