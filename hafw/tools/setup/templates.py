"""Render a plan as a readable, commented cluster.yaml and policy.yaml. Pure."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator

from hafw.config.new_cluster import lease_line
from hafw.config.providers import ProviderConfig
from hafw.kernel.logins import SSH_PORT
from hafw.tools.setup.plan import ClusterPlan, FoundDevice, NodePlan

_QUORUM_LINES = {
    "strict": "quorum: strict                  # no gateway forwards without a majority",
    "take-over": "quorum: take-over               # split brain if the network is split in two",
}
_SPARE_MAC_LINES = (
    "self_test:",
    "  spare_mac: true               # tests a BACKUP's ports for MAC filters",
)


def cluster_text(plan: ClusterPlan) -> str:
    """Return the text of cluster.yaml for a plan."""
    lines = [
        "# The same file on every node. All keys: /usr/share/doc/hafw/reference/cluster.md",
        f"name: {plan.name}",
        *(_SPARE_MAC_LINES if plan.spare_mac else ()),
        *([lease_line(plan.lease_ms)] if plan.lease_ms else ()),
        *([_QUORUM_LINES[plan.quorum]] if plan.quorum in _QUORUM_LINES else ()),
        "nodes:",
    ]
    for number, node in enumerate(plan.nodes):
        lines += _node(node, first=number == 0)
    gateways = [node.name for node in plan.nodes if not node.is_witness]
    vrid = f"    vrid: {plan.vrid:<22}# no other router on these segments has it"
    lines += [
        *(_routed(plan) if plan.routed else ()),
        *_providers(plan.lines),
        "groups:",
        "  main:",
        "    index: 1",
        *(() if plan.routed else (vrid,)),
        f"    order: [{', '.join(gateways)}]",
        *([own_mac_line(plan.own_mac)] if plan.own_mac else ()),
        "    vips:",
    ]
    for segment, vips in plan.vips.items():
        line = f"      {segment}: [{_yaml_list(vips)}]"
        is_router = segment != plan.outside and not plan.routed
        lines.append(f"{line:<35} # the hosts' router" if is_router else line)
    lines += _provider_route(plan)
    if plan.dhcp:
        lines.append(
            "services:                       # see /usr/share/doc/hafw/operating/dhcp-dns.md"
        )
        lines.append(f"  dns: {{unit: dnsmasq, files: [{_quoted(plan.dnsmasq_files)}]}}")
    if plan.is_two_node:
        paths = "links" if plan.routed else "links and segments"
        lines.append(
            f"quorum: two-node              # no witness: split brain if all {paths} are cut"
        )
    return "\n".join(lines) + "\n"


def own_mac_line(segments: Iterable[str]) -> str:
    """Return the cluster.yaml line with which a group uses the cards' own MACs on segments."""
    return f"    own_mac: [{', '.join(segments)}]"


def _providers(lines: dict[str, ProviderConfig]) -> Iterator[str]:
    """Yield the lines of the section `providers`."""
    if lines:
        yield "providers:                      # see /usr/share/doc/hafw/operating/provider.md"
    for name, line in lines.items():
        yield f"  {name}:"
        yield f"    segment: {line.segment}"
        if line.pppoe:
            user = json.dumps(line.pppoe.user, ensure_ascii=False)
            file = json.dumps(line.pppoe.password_file, ensure_ascii=False)
            yield f"    pppoe: {{user: {user}, password_file: {file}}}"
        elif line.dhcp:
            yield "    dhcp: true"
        else:
            yield f"    address: {line.address}"
            yield f"    router: {line.router}"
        if line.delegate:
            subnets = ", ".join(f"{inner}: {number}" for inner, number in line.delegate.items())
            yield f"    delegate: {{{subnets}}}".ljust(31) + " # which /64 of the IPv6 prefix"
        yield f'    mac: "{line.mac}"    # the only MAC that the provider sees'


def _provider_route(plan: ClusterPlan) -> Iterator[str]:
    """Yield the group's default route, if only its VIP can reach the Internet."""
    if (provider := plan.provider) is None:
        return
    if public := [vip for vip in plan.vips.get(provider.segment, ()) if vip in provider.network]:
        yield "    routes:                     # the ACTIVE gateway itself sends from the VIP"
        yield f"      - {{to: 0.0.0.0/0, via: {provider.router}, source: {public[0]}}}"


def _routed(plan: ClusterPlan) -> Iterator[str]:
    """Yield the lines of the section `routed`."""
    first = plan.nodes[0]
    yield "routed:                         # see /usr/share/doc/hafw/operating/routed.md"
    yield "  segments:"
    for name in first.segments:
        networks = f"networks: [{_quoted(plan.inside[name])}]" if name in plan.inside else ""
        yield f"    {name}: {{{networks}}}"
    yield f"  links: [{', '.join(first.links)}]"


def _node(node: NodePlan, *, first: bool) -> Iterator[str]:
    """Yield the cluster.yaml lines of one node. The first node's lines get explanatory
    comments.
    """
    yield f"  {node.name}:"
    yield f"    id: {node.id}"
    if node.is_witness:
        yield "    role: witness"
    else:
        yield f"    segments:{'                   # networks of users' if first else ''}"
        for name, found in node.segments.items():
            yield segment_line(name, found)
    yield f"    links:{'                      # networks between the nodes' if first else ''}"
    for name, found in node.links.items():
        yield link_line(name, found)


def segment_line(name: str, found: FoundDevice) -> str:
    """Return the cluster.yaml line for one segment of a node."""
    if not found.addresses:
        return f"      {name}: {{device: {found.device}}}"
    return f"      {name}: {{device: {found.device}, addresses: [{_quoted(found.addresses)}]}}"


def link_line(name: str, found: FoundDevice) -> str:
    """Return the cluster.yaml line for one link of a node."""
    return f"      {name}: {{device: {found.device}, address: {_quoted(found.addresses[:1])}}}"


def _yaml_list(items: Iterable[object]) -> str:
    """Join items for an inline YAML list, without the prefix length of single addresses."""
    return _quoted(text.removesuffix("/128" if ":" in text else "/32") for text in map(str, items))


def _quoted(items: Iterable[object]) -> str:
    """Join items for an inline YAML list, with IPv6 quoted."""
    texts = map(str, items)
    return ", ".join(f'"{text}"' if ":" in text else text for text in texts)


def policy_text(plan: ClusterPlan) -> str:
    """Return a first policy.yaml, which masquerades outbound traffic and forwards nothing
    inbound.
    """
    segments = next(node for node in plan.nodes if not node.is_witness).segments
    inner = [name for name in segments if name != plan.outside]
    members = {name: name for name in segments}
    if plan.outside and plan.lines:
        members[plan.outside] = ", ".join(plan.lines)
    lines = [
        "# The same file on every gateway. What no rule accepts is dropped.",
        "zones:",
        *(f"  {name}: [{places}]" for name, places in members.items()),
        "# From here the gateways answer ssh. Do not lock yourself out.",
        ssh_line(plan.ssh_from),
    ]
    if plan.outside is not None and inner:
        lines += [
            "# An apply refuses a policy that breaks one of these statements.",
            "tests:",
            f"  - {{from: {plan.outside}, to: [{', '.join(inner)}], expect: refused}}",
            f"  - {{from: {plan.outside}, to: self, services: [dns, snmp], expect: refused}}",
        ]
    lines += rules_head(plan.ssh_from, (plan.ssh_port, *plan.more_ssh_ports))
    if plan.outside is not None:
        lines += _accept(inner, plan.outside)
    lines += [
        f"  - {{from: {name}, to: self, services: [ping], action: accept}}"
        for name in inner or segments
    ]
    lines += [
        f"  - {{from: {name}, to: self, services: [dhcp, dns], action: accept}}"
        for name in plan.dhcp
    ]
    if plan.outside and (plan.lines or plan.vips.get(plan.outside)) and inner:
        lines += _masquerade(inner, plan.outside)
    return "\n".join(lines) + "\n"


def rules_head(ssh_from: Iterable[object], ssh_ports: Iterable[int]) -> list[str]:
    """Return the policy.yaml lines that open the `rules:` section.

    `ssh_from` opens only port 22, so any other port of sshd gets a service and a rule.
    """
    ports = sorted(set(ssh_ports) - {SSH_PORT})
    sources = _yaml_list(ssh_from)
    if not (ports and sources):
        return ["rules:"]
    return [
        "services:",
        f"  admin: {{tcp: [{_yaml_list(ports)}]}}      # sshd listens there",
        "rules:",
        f"  - {{from: any, to: self, source: [{sources}], services: [admin], action: accept}}",
    ]


def outbound_rules(inner: Iterable[str], outside: str) -> list[str]:
    """Return the policy.yaml lines that accept and masquerade traffic from `inner` to
    `outside`.
    """
    names = list(inner)
    return ["rules:", *_accept(names, outside), *_masquerade(names, outside)]


def _accept(inner: Iterable[str], outside: str) -> list[str]:
    """Return a policy.yaml rule for each inner segment that accepts its traffic to `outside`."""
    return [f"  - {{from: {name}, to: {outside}, action: accept}}" for name in inner]


def _masquerade(inner: Iterable[str], outside: str | None) -> list[str]:
    """Return the `nat:` section that masquerades each inner segment's traffic to `outside`."""
    lines = [f"    - {{from: {name}, to: {outside}}}" for name in inner]
    return ["nat:", "  masquerade:", *lines]


def ssh_line(networks: Iterable[object]) -> str:
    """Return the `ssh_from` line of policy.yaml for these networks."""
    return f"ssh_from: [{_yaml_list(networks)}]"
