"""Build the plan of a new cluster from flags, proposals and the operator's answers.

Each question has a proposal and a flag that answers it. ``--yes`` accepts the proposals, except
for what this machine cannot know. All missing flags are then reported at once.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import click

from hafw.base.errors import RefusedError
from hafw.cli.setup_prompter import Prompter
from hafw.cli.setup_provider import LineFlags, plan_line
from hafw.config.fields import parse_network
from hafw.config.model import ClusterConfig
from hafw.config.sections import LONG_LEASE_MS_MAX
from hafw.kernel.hypervisor import VIRTUAL_LEASE_MS, Hypervisor
from hafw.tools.setup.plan import (
    Address,
    ClusterPlan,
    DeviceRoles,
    FoundDevice,
    MachineInventory,
    Network,
    NodePlan,
    ProviderNetwork,
    assign_vips,
    clean_name,
    cluster_name_of,
    first_node,
    known_outside,
    likely_outside,
    link_to_witness,
    name_of_host,
    next_name,
    node_with_addresses,
    propose_node,
    propose_roles,
    propose_shared_roles,
    propose_ssh,
    propose_vips,
    provider_network,
    with_modem_port,
)
from hafw.tools.setup.routed import (
    address_form,
    inside_networks,
    propose_routed_roles,
    routed_node,
    routed_vips,
)
from hafw.tools.setup.vrid import propose_vrid

LEASE_MS_MIN = 40
"""The lease of the fast profile. Shorter ones are experimental."""
_QUORUM_PRICES = {
    "strict": "no gateway forwards while most nodes are down",
    "majority": "at most one gateway forwards. After two nodes have failed, the last gateway may "
    "wait for a command, which hafwctl status then gives",
    "take-over": "the last gateway takes over without a command. The price is split brain: if "
    "the network is split, each part can have an ACTIVE gateway, even while the witness runs",
}


@dataclass(frozen=True, slots=True)
class SetupFlags:
    """The flags of `hafwctl setup`. A node is given as a name or as ``name=address,address``."""

    name: str | None = None
    node: str | None = None
    segments: tuple[str, ...] = ()
    links: tuple[str, ...] = ()
    gateways: tuple[str, ...] = ()
    witness: str | None = None
    no_witness: bool = False
    vips: tuple[str, ...] = ()
    vrid: int | None = None
    ssh_from: tuple[str, ...] = ()
    routed: bool = False
    inside: tuple[str, ...] = ()
    lease_ms: int | None = None
    spare_mac: bool | None = None
    dhcp: bool | None = None
    own_mac: tuple[str, ...] = ()
    quorum: str | None = None
    line: LineFlags = field(default_factory=LineFlags)

    @property
    def any(self) -> bool:
        """Whether any flag describes a new cluster, as opposed to resuming an earlier setup."""
        return any((self.name, self.segments, self.links, self.gateways, self.witness,
                    self.no_witness, self.vips, self.ssh_from, self.vrid, self.routed,
                    self.inside, self.lease_ms is not None, self.spare_mac,
                    self.own_mac, self.quorum, self.dhcp,
                    self.line != LineFlags()))  # fmt: skip


def plan_from_flags(
    machine: MachineInventory, flags: SetupFlags, answers: Prompter
) -> ClusterPlan:
    """Plan a new cluster from the machine, the flags and the answers to any open questions.

    Raises RefusedError, or UsageError if --yes needs more flags.
    """
    if flags.routed and flags.vrid:
        raise click.UsageError("a routed cluster has no VRID: leave out --vrid")
    if flags.routed and (flags.spare_mac or flags.own_mac):
        raise click.UsageError("a routed cluster has no virtual MAC: leave out the MAC options")
    if flags.inside and not flags.routed:
        raise click.UsageError("--inside needs --routed")
    if flags.routed and flags.line != LineFlags():
        raise click.UsageError("a routed cluster has no provider's line: leave out its options")
    if flags.routed:
        machine = replace(machine, devices=machine.routable, ports=())
    node = _ask_name(flags.node, "This node's name", name_of_host(socket.gethostname()), answers)
    name = _ask_name(flags.name, "Name of the cluster", cluster_name_of(node), answers)
    first = _plan_first_node(machine, node, flags, answers)
    if flags.no_witness and len(flags.gateways) < 2:
        _require_own_link(first)
    outside, inner = _ask_outside(machine, first, answers)
    given = " ".join((*flags.vips, *flags.gateways, flags.witness or ""))
    line, password = plan_line(machine, first, outside, flags.line, answers, given)
    if line:
        port = FoundDevice(first.segments[line.segment].device, ())
        first = replace(first, segments=first.segments | {line.segment: port})
    taken: set[Address] = {
        address.ip for found in first.places.values() for address in found.addresses
    }
    taken |= machine.routers
    nodes = [first, *_plan_gateways(first, flags, answers, taken)]
    if not flags.no_witness:
        nodes = _add_witness(nodes, flags, answers, taken)
    provider = None if flags.routed or line else provider_network(machine, first)
    vips = _plan_vips(first, outside, flags, answers, taken, provider)
    inside = _plan_inside(first, outside, flags, answers) if flags.routed else {}
    ssh_from = (
        _parse_networks(" ".join(flags.ssh_from))
        if flags.ssh_from
        else _ask_ssh_from(machine, first, inner, answers, inside, routed=flags.routed)
    )
    if answers.missing:
        proposed = " ".join(answers.missing)
        raise click.UsageError(f"--yes needs what this machine cannot know. Proposed: {proposed}")
    lines = {}
    if line:
        delegate = {name: number for name, number in line.delegate.items() if name in vips}
        line_name = next_name("isp", first.places) if "isp" in first.places else "isp"
        lines[line_name] = line.model_copy(update={"delegate": delegate})
    return ClusterPlan(
        name,
        tuple(nodes),
        vips,
        outside,
        flags.vrid or propose_vrid((vip for some in vips.values() for vip in some), ()),
        ssh_from,
        machine.ssh_port,
        machine.more_ssh_ports,
        flags.routed,
        inside,
        provider,
        lease_ms=None if flags.lease_ms is None else _checked_lease_ms(flags.lease_ms),
        spare_mac=bool(flags.spare_mac),
        own_mac=_parse_own_mac(flags.own_mac, list(vips)),
        lines=lines,
        password=password,
    )


def ask_about_surroundings(
    plan: ClusterPlan, flags: SetupFlags, hypervisor: Hypervisor | None, answers: Prompter
) -> ClusterPlan:
    """Name the hypervisor's settings, and ask for agreement to the spare MAC.

    The plan has its quorum. Without a terminal, the answer is the one that Enter would give.
    """
    has_virtual_mac = not plan.routed and bool(plan.vips.keys() - plan.own_mac)
    if hypervisor:
        click.echo(f"This is a virtual machine on {hypervisor.name}.", err=True)
    if hypervisor and has_virtual_mac:
        click.echo(f"For the virtual MAC, {hypervisor.setting}.", err=True)
    if hypervisor and flags.lease_ms is None and (plan.is_two_node or plan.quorum == "take-over"):
        click.echo(
            f"The lease is fixed at {VIRTUAL_LEASE_MS} ms, because with this quorum a gateway "
            "replaces a peer that pauses for longer. --lease-ms sets another.",
            err=True,
        )
        plan = replace(plan, lease_ms=VIRTUAL_LEASE_MS)
    if has_virtual_mac and flags.spare_mac is None and answers.by_terminal:
        click.echo(
            "The self-test can keep sending from a spare MAC address, to notice a MAC filter "
            "that is added later. A switch with port security may then shut the gateways' ports "
            "down. If you are not sure that yours has none, press Enter.",
            err=True,
        )
        plan = replace(plan, spare_mac=click.confirm("Probe with a spare MAC?", err=True))
    return plan


def choose_quorum(plan: ClusterPlan, flags: SetupFlags) -> ClusterPlan:
    """Take the quorum from the flags, and say what it costs. Raises RefusedError."""
    if plan.is_two_node:
        if flags.quorum:
            raise RefusedError(
                f"--quorum {flags.quorum} needs a witness; two gateways alone get quorum: two-node"
            )
        return plan
    quorum = flags.quorum or plan.quorum
    if quorum == "take-over" and (need := plan.take_over_need()):
        raise RefusedError(f"--quorum take-over does not suit this cluster: it needs {need}")
    click.echo(f"With quorum: {quorum}, {_QUORUM_PRICES[quorum]}.", err=True)
    return replace(plan, quorum=quorum)


def _checked_lease_ms(lease_ms: int) -> int:
    """Return the length of a lease if it is allowed. Raises RefusedError."""
    if not LEASE_MS_MIN <= lease_ms <= LONG_LEASE_MS_MAX:
        raise RefusedError(f"the lease must be from {LEASE_MS_MIN} to {LONG_LEASE_MS_MAX} ms")
    return lease_ms


def _parse_own_mac(given: Sequence[str], segments: Sequence[str]) -> tuple[str, ...]:
    """Return the segments that the --own-mac flags name. Raises RefusedError."""
    names = " ".join(given).replace(",", " ").split()
    for name in names:
        if name not in segments:
            raise RefusedError(
                f"--own-mac {name}: the segments with a VIP are {', '.join(segments)}"
            )
    return tuple(dict.fromkeys(names))


def plan_from_config(
    config: ClusterConfig, node: str, machine: MachineInventory, answers: Prompter
) -> ClusterPlan:
    """Build a plan from an existing cluster.yaml, to write a first policy. Raises RefusedError."""
    segments: dict[str, FoundDevice] = {}
    for member in (config.nodes[node], *config.nodes.values()):
        for name, port in member.segments.items():
            segments.setdefault(name, FoundDevice(port.device, tuple(port.addresses)))
    modems = [line.segment for line in config.providers.values()]
    for name in modems[1:]:
        del segments[name]  # The first line's segment names the zone of all lines.
    links = {n: FoundDevice(k.device, (k.address,)) for n, k in config.nodes[node].links.items()}
    first = NodePlan(node, config.nodes[node].id, segments, links)
    vips: dict[str, tuple[Address, ...]] = {}
    for group in config.groups.values():
        for name, found in group.vips.items():
            vips[name] = (*vips.get(name, ()), *found)
    outside: str | None
    if modems:
        outside = modems[0]
        inner = tuple(name for name in segments if name != outside)
    else:
        outside, inner = _ask_outside(machine, first, answers)
    inside = {name: tuple(segment.networks) for name, segment in config.routed.segments.items()}
    ssh_from = _ask_ssh_from(machine, first, inner, answers, inside, routed=bool(inside))
    return ClusterPlan(
        config.name,
        (first,),
        vips,
        outside,
        ssh_from=ssh_from,
        ssh_port=machine.ssh_port,
        more_ssh_ports=machine.more_ssh_ports,
        lines=config.providers,
    )


def _ask_outside(
    machine: MachineInventory, first: NodePlan, answers: Prompter
) -> tuple[str | None, tuple[str, ...]]:
    """Determine or ask which segment leads to the Internet, and return it and the inner ones.

    If it cannot be determined and nobody can be asked, no segment counts as inner.
    """

    def read(text: str) -> str:
        if text not in (*first.segments, "-", ""):
            raise RefusedError(f"there is no segment {text}: {', '.join(first.segments)}, or -")
        return text

    outside = known_outside(machine, first) or answers.ask(
        f"Which segment leads to the internet: {', '.join(first.segments)} (- for none)",
        likely_outside(first) or "",
        read,
    )
    inner = tuple(name for name in first.segments if outside and name != outside)
    return outside if outside in first.segments else None, inner


def _ask_ssh_from(
    machine: MachineInventory,
    first: NodePlan,
    inner: Sequence[str],
    answers: Prompter,
    inside: dict[str, tuple[Network, ...]],
    *,
    routed: bool,
) -> tuple[Network, ...]:
    """Ask from which networks ssh to the gateways is allowed."""
    who = (
        "the clients that are logged in now"
        if machine.ssh
        else "no client is logged in, so the inner networks"
    )
    behind = [network for name in inner for network in inside.get(name, ())]
    proposed = " ".join(map(str, propose_ssh(machine, first, inner, behind, routed=routed)))
    return answers.ask(f"ssh to the gateways from ({who})", proposed, _parse_networks)


def _ask_name(given: str | None, question: str, proposed: str, answers: Prompter) -> str:
    """Return the validated name from a flag, or ask for one."""
    return clean_name(given) if given else answers.ask(question, proposed, clean_name)


def _roles_from_flags(flags: SetupFlags) -> DeviceRoles:
    """Parse the --segment and --link flags into an assignment of devices."""
    roles = DeviceRoles()
    for text in flags.segments:
        name, equals, device = text.partition("=")
        if not equals:
            raise RefusedError(f"--segment {text}: write its name and its device, as lan=eth1")
        roles.segments[name] = device
    for number, text in enumerate(flags.links):
        name, equals, device = text.rpartition("=")
        roles.links[name if equals else f"sync{number}"] = device
    return roles


def _plan_first_node(
    machine: MachineInventory, name: str, flags: SetupFlags, answers: Prompter
) -> NodePlan:
    """Plan this machine's node, and have the operator confirm or correct each device's role."""
    named = _roles_from_flags(flags)
    if flags.routed:
        roles = propose_routed_roles(machine, named)
    elif flags.no_witness and len(flags.gateways) < 2:
        roles = propose_roles(machine, named)  # Two-node mode needs a link of its own.
    else:
        roles = propose_shared_roles(machine, named)
    if not named.segments and (answers.by_terminal or flags.line.wants_line):
        roles = with_modem_port(machine, roles)
    if not answers.by_terminal or (named.segments and named.links):
        return first_node(machine, name, roles)
    addressed = {found.device for found in machine.devices}
    bare = [FoundDevice(port.device, ()) for port in machine.ports if port.device not in addressed]
    listed = [*machine.devices, *bare]
    while True:
        uses = [*roles.segments.items(), *roles.links.items()]
        device_places = {
            device: ",".join(place for place, used in uses if used == device) for _, device in uses
        }
        for found in listed:
            addresses = ", ".join(map(str, found.addresses)) or "no address"
            place = device_places.get(found.device, "not used")
            click.echo(f"  {found.device:<15} {addresses:<40} {place}", err=True)
        try:
            first = first_node(machine, name, roles)
            if click.confirm("Are these roles correct?", default=True, err=True):
                return first
        except RefusedError as error:
            click.echo(f"  {error}", err=True)
        roles = _ask_roles(machine, device_places, bare)


def _ask_roles(
    machine: MachineInventory, proposed: dict[str, str], bare: Sequence[FoundDevice]
) -> DeviceRoles:
    """Ask for each device which segment or link it is, and whether a `bare` one is the wan."""
    click.echo(
        "For each device: lan, wan or another name for a network of users; sync0, sync1 for one "
        "between the nodes; lan,sync0 for both; - if hafw is not to use it",
        err=True,
    )
    roles = DeviceRoles()
    for found in machine.devices:
        answer = click.prompt(found.device, default=proposed.get(found.device, "-"), err=True)
        for place in map(str.strip, answer.split(",")):
            if place.startswith("sync"):
                roles.links[place] = found.device
            elif place != "-":
                roles.segments[place] = found.device
    if bare and "wan" not in roles.segments:
        names = [found.device for found in bare]
        device = click.prompt(
            "Port of the provider's modem (- for none)",
            default=next((name for name in names if name in proposed), "-"),
            type=click.Choice([*names, "-"]),
            err=True,
        )
        if device != "-":
            roles.segments["wan"] = device
    return roles


def _plan_gateways(
    first: NodePlan, flags: SetupFlags, answers: Prompter, taken: set[Address]
) -> list[NodePlan]:
    """Plan the other gateways from the --gateway flags, or ask for one."""
    planned = [first]

    def read(text: str) -> NodePlan:
        return _add_node(planned, text, answers, taken, routed=flags.routed)[-1]

    for text in flags.gateways:
        node = read(text)
        planned.append(node)
    if not flags.gateways:
        proposed = next_name(first.name, [])
        flag = "" if flags.routed else "--gateway"  # It is then missing with its addresses.
        planned.append(answers.ask("Name of the other gateway", proposed, read, flag))
    return planned[1:]


def _require_own_link(node: NodePlan) -> None:
    """Raise RefusedError if all links use a segment's device, which needs a third node."""
    if node.links and node.links.keys() <= node.segment_links.keys():
        raise RefusedError(
            "without a witness, two gateways need a link with an interface of its own. Add a "
            "cable or a VLAN between them, or use a witness"
        )


def _add_witness(
    nodes: Sequence[NodePlan], flags: SetupFlags, answers: Prompter, taken: set[Address]
) -> list[NodePlan]:
    """Plan the witness from the --witness flag, or ask for one. Return all nodes."""

    def read(text: str) -> list[NodePlan]:
        if text == "-":
            if len(nodes) == 2:
                _require_own_link(nodes[0])
            return list(nodes)
        return _add_node(nodes, text, answers, taken, routed=flags.routed, witness=True)

    if flags.witness:
        return read(flags.witness)
    question = "Name of the witness, a small third machine that votes (- for none)"
    return answers.ask(question, "wit", read, "" if flags.routed else "--witness")


def _add_node(
    nodes: Sequence[NodePlan], text: str, answers: Prompter, taken: set[Address], *,
    routed: bool, witness: bool = False,
) -> list[NodePlan]:  # fmt: skip
    """Plan another node from ``name[=addresses]``, and ask for the addresses if none are given.

    The addresses are provisional: the node reports its real ones when it joins. All nodes are
    returned, because a witness on a segment gives the gateways another link.
    """
    first = nodes[0]
    number = len(nodes) + 1
    name, equals, given = text.partition("=")
    name = clean_name(name)
    if name in [node.name for node in nodes]:
        raise RefusedError(f"there is a node {name} already: each needs a name of its own")

    def plan(addresses: Sequence[str]) -> list[NodePlan]:
        if routed:
            return [*nodes, routed_node(first, name, number, addresses, witness=witness)]
        linked = link_to_witness(nodes, name, addresses) if witness else nodes
        return [*linked, node_with_addresses(linked[0], name, number, addresses, witness=witness)]

    def read(addresses: str) -> list[NodePlan]:
        return plan(addresses.replace(",", " ").split())

    if equals:
        planned = read(given)
    elif routed:
        form = address_form(first, witness=witness)
        flag = "--witness" if witness else "--gateway"
        asked = answers.demand(f"Addresses of {name}, as {form}", plan, f"{flag} {name}={form}")
        planned = asked or [*nodes, NodePlan(name, number, {}, {})]
    else:
        node = propose_node(first, name, number, set(taken), witness=witness)
        proposed = " ".join(map(str, _addresses_of(node)))
        where = ", on the links or on the LAN" if witness else ""
        planned = answers.ask(f"Addresses of {name}{where}", proposed, read)
    taken.update(_addresses_of(planned[-1]))
    return planned


def _addresses_of(node: NodePlan) -> list[Address]:
    """Return each address of a planned node once."""
    addresses = [address.ip for found in node.places.values() for address in found.addresses]
    return list(dict.fromkeys(addresses))


def _plan_vips(
    first: NodePlan,
    outside: str | None,
    flags: SetupFlags,
    answers: Prompter,
    taken: set[Address],
    provider: ProviderNetwork | None,
) -> dict[str, tuple[Address, ...]]:
    """Return the VIPs by segment, from the --vip flags or by asking."""
    if flags.routed:
        read = partial(routed_vips, first, outside)
        question = (
            "VIP for outgoing traffic, which the routers send to the gateways (- for no NAT)"
        )
        return (
            read(flags.vips)
            if flags.vips
            else answers.demand(question, read, "--vip ADDRESS") or {}
        )
    if flags.vips:
        return assign_vips(first, flags.vips, provider)
    vips: dict[str, tuple[Address, ...]] = {}
    proposals = propose_vips(first, outside, taken)
    if provider:  # The gateways may fill their private network there.
        proposals.setdefault(provider.segment, ())
    for segment, proposed in proposals.items():
        if provider and segment == provider.segment:
            question = f"VIP on {segment}: your address in {provider.network}"
            if any(vip.version == 6 for vip in proposed):
                question += ", and a free IPv6 address"
            assign = partial(assign_vips, first, provider=provider)
            vips |= answers.demand(question, assign, "--vip PUBLIC_ADDRESS") or {}
            continue
        what = "a free address for outgoing traffic" if segment == outside else "the hosts' router"
        vips |= answers.ask(
            f"VIP on {segment}: {what}",
            " ".join(map(str, proposed)),
            lambda text: assign_vips(first, text.replace(",", " ").split()),
            "--vip",
        )
    return vips


def _plan_inside(
    first: NodePlan, outside: str | None, flags: SetupFlags, answers: Prompter
) -> dict[str, tuple[Network, ...]]:
    """Return the networks behind the routed inner segments, from --inside or by asking."""
    inner = [name for name in first.segments if name != outside]
    found = inside_networks(inner, flags.inside)
    for name in () if flags.inside else inner:
        question = f"Networks behind the routers of {name}"
        read = partial(inside_networks, [name])
        found |= answers.demand(question, read, f"--inside {name}=NETWORK") or {}
    return found


def _parse_networks(text: str) -> tuple[Network, ...]:
    """Parse networks that are separated by commas or spaces. Raises RefusedError."""
    try:
        return tuple(parse_network(word) for word in text.replace(",", " ").split())
    except ValueError as error:
        raise RefusedError(f"{text}: {error}") from None
