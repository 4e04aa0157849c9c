"""Rendering of a plan as a cluster.yaml that the operator reads and completes. Pure.

Unknown values become placeholders that are invalid as addresses and interface names, so that
`hafwctl check` points to each of them.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator

from hafw.config.fields import DEVICE_PATTERN, Address
from hafw.tools.migrate.keepalived.names import escape_unprintable
from hafw.tools.migrate.keepalived.plan import (
    PlannedCluster,
    PlannedGroup,
    PlannedInterface,
    PlannedNode,
)

PLACEHOLDER = "FILL-IN"
GUESSED_PREFIX_LENGTH = 24
COMMENT_COLUMN = 32
LINE_VIPS_MAX = 4
"""The most VIPs that are written on one line."""

_PREEMPTS = "as in keepalived; without this key a group does not fail back"
_REVIEW = "review these: each is killed after 10 s, unless you raise its timeout_s"

_PLAIN = re.compile(r"[A-Za-z][A-Za-z0-9_.-]*")
_YAML_KEYWORDS = frozenset(
    ("true", "false", "yes", "no", "on", "off", "null", "y", "n", "inf", "nan")
)


def render_cluster_yaml(plan: PlannedCluster, files: Iterable[str]) -> str:
    """Return the cluster.yaml for a plan, with a header that names the source files."""
    lines = [f"# Made by hafwctl import from {', '.join(map(comment_safe, files))}."]
    if any(None in (p.device, *p.addresses) for n in plan.nodes for p in _interfaces(n)):
        lines.append(
            f"# {PLACEHOLDER} marks what you must fill in; hafwctl check lists each place."
        )
    lines += [
        _commented_line("name: firewall", "choose any name"),
        "nodes:",
    ]
    for number, node in enumerate(plan.nodes, 1):
        lines += _node_lines(node, number)
    if len(plan.nodes) == 2:
        lines += _witness_lines(plan)
    lines.append("groups:")
    for number, group in enumerate(plan.groups, 1):
        lines += _group_lines(group, number)
        lines += _own_mac_lines(plan, group)
    if plan.checks:
        lines.append("checks:")
    for name, check in plan.checks.items():
        lines.append(f"  {yaml_scalar(name)}:")
        lines += [f"    {key}: {_flow_value(value)}" for key, value in check.items()]
    if plan.is_unicast:
        lines += ["sync:", "  transport: unicast"]
    return "\n".join(lines) + "\n"


def comment_safe(text: str) -> str:
    """Make text safe for a YAML comment: one printable line of at most 100 characters."""
    whole = escape_unprintable(text)
    return whole if len(whole) <= 100 else f"{whole[:97]}..."


def yaml_scalar(text: str) -> str:
    """Return text as a YAML string, quoted if YAML could read it as anything else."""
    if _PLAIN.fullmatch(text) and text.lower() not in _YAML_KEYWORDS:
        return text
    return json.dumps(text)


def _interfaces(node: PlannedNode) -> list[PlannedInterface]:
    """Return all interfaces of a node, on segments and on links."""
    return [*node.segments.values(), *node.links.values()]


def _commented_line(text: str, comment: str) -> str:
    """Return a YAML line with its comment, if any, aligned at the comment column."""
    return f"{text.ljust(COMMENT_COLUMN)}# {comment_safe(comment)}" if comment else text


def _node_lines(node: PlannedNode, number: int) -> Iterator[str]:
    """Yield the YAML lines of one node.

    Notes get lines of their own, because `hafwctl setup` replaces whole interface lines.
    """
    yield _commented_line(f"  {node.name}:", node.note)
    yield f"    id: {number}"
    yield "    segments:"
    for name, port in node.segments.items():
        yield from _note_lines(port)
        length = port.network.prefixlen if port.network else GUESSED_PREFIX_LENGTH
        addresses = ", ".join(_address_value(address, length) for address in port.addresses)
        yield f"      {name}: {{device: {_device_value(port)}, addresses: [{addresses}]}}"
    yield "    links:"
    for name, port in node.links.items():
        yield from _note_lines(port)
        address = _address_value(port.addresses[0])
        yield f"      {name}: {{device: {_device_value(port)}, address: {address}}}"


def _note_lines(port: PlannedInterface) -> Iterator[str]:
    """Yield the comment line that goes above an interface, if it needs one."""
    if port.note:
        yield f"      # {port.note}"
    elif None in port.addresses and port.network is None:
        yield f"      # /{GUESSED_PREFIX_LENGTH} is a guess"


def _device_value(port: PlannedInterface) -> str:
    """Return the interface name as a YAML value, or a placeholder if it is unknown or invalid."""
    known = port.device is not None and re.match(DEVICE_PATTERN, port.device)
    return yaml_scalar(port.device) if known and port.device else f"{PLACEHOLDER}/device"


def _witness_lines(plan: PlannedCluster) -> Iterator[str]:
    """Yield a commented-out witness node, as a suggestion for a cluster of two nodes."""
    yield "  # Two nodes stop if one fails. A third gateway prevents that, or a witness:"
    yield "  # wit:"
    yield "  #   id: 3"
    yield "  #   role: witness"
    yield "  #   links:"
    for name in plan.nodes[0].links:
        yield f"  #     {name}: {{device: {PLACEHOLDER}/device, address: {_address_value(None)}}}"


def _group_lines(group: PlannedGroup, number: int) -> Iterator[str]:
    """Yield the YAML lines of one group."""
    yield _commented_line(f"  {group.name}:", group.note)
    yield f"    index: {number}"
    yield _commented_line(f"    vrid: {group.vrid}", group.vrid_note)
    yield _commented_line(f"    order: [{', '.join(group.order)}]", group.order_note)
    if group.preempt_after_s:
        yield _commented_line(f"    preempt_after_s: {group.preempt_after_s:g}", _PREEMPTS)
    yield "    vips:"
    for segment, vips in group.vips.items():
        if len(vips) <= LINE_VIPS_MAX:
            yield f"      {segment}: [{', '.join(_address_value(vip) for vip in vips)}]"
        else:
            yield f"      {segment}:"
            yield from (f"        - {_address_value(vip)}" for vip in vips)
    if group.upstream:
        yield "    upstream:"
    for segment, address in group.upstream.items():
        yield f"      {segment}: {{address: {_address_value(address)}}}"
    if group.routes:
        yield "    routes:"
    yield from (f"      - {_flow_value(route)}" for route in group.routes)
    if group.on_role:
        yield _commented_line("    on_role:", _REVIEW)
    yield from (f"      - {_flow_value(command)}" for command in group.on_role)


def _own_mac_lines(plan: PlannedCluster, group: PlannedGroup) -> Iterator[str]:
    """Yield a commented-out `own_mac` for the segments where keepalived used the cards' MACs."""
    on_cards: set[Address] = set()
    for _, instance in group.instances:
        if not instance.keeps_mac:
            on_cards.update(vip.address for vip in instance.vips)
    segments = [name for name, vips in group.vips.items() if on_cards.intersection(vips)]
    if not segments:
        return
    yield "    # keepalived used the cards' own MACs. If the ports refuse a virtual MAC, set:"
    yield f"    # own_mac: [{', '.join(segments)}]"
    if any(other.vips.keys() & segments for other in plan.groups if other is not group):
        yield "    # In that case, put all VIPs of each of these segments into one group."


def _flow_value(value: object) -> str:
    """Return a mapping, a list, a text or a number as YAML on one line."""
    if isinstance(value, dict):
        return (
            "{" + ", ".join(f"{key}: {_flow_value(child)}" for key, child in value.items()) + "}"
        )
    if isinstance(value, list):
        return f"[{', '.join(map(_flow_value, value))}]"
    if isinstance(value, str) and not value.isascii() and value.isprintable():
        return json.dumps(value, ensure_ascii=False)  # YAML has no surrogate pairs.
    return yaml_scalar(value) if isinstance(value, str) else str(value)


def _address_value(address: object, length: int = GUESSED_PREFIX_LENGTH) -> str:
    """Return an address as a YAML value, or for None a placeholder with prefix length `length`.

    IPv6 addresses are quoted, because YAML could read them as mappings.
    """
    text = f"{PLACEHOLDER}/{length}" if address is None else str(address)
    return f'"{text}"' if ":" in text else text
