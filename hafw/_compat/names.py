"""Names for the numbers in a sentence of a released hafw-leased, frozen as released."""

from __future__ import annotations

import re

from hafw.config.model import ClusterConfig

_LACKING = re.compile(r"(\S+) lacks [0-9a-f.:]+/\d+")
_NUMBERED = re.compile(r"\b(group|nodes?) (\d+(?:, \d+)*)\b")


def named(config: ClusterConfig, text: str, *, by: str = "") -> str:
    """`group 1: ... node 2` as `group main: ... gw2`; a number without a name stays. If the node
    `by` says that a device lacks an address, the segment is named."""
    groups = {group.index: name for name, group in config.groups.items()}

    def name(found: re.Match[str]) -> str:
        kind = found[1]
        numbers = [int(number) for number in found[2].split(", ")]
        if kind == "group":
            return f"group {', '.join(groups.get(index, str(index)) for index in numbers)}"
        known = {node.id for node in config.nodes.values()}
        if not known.issuperset(numbers):
            return found[0]
        return ", ".join(map(config.node_name, numbers))

    if by and (lacking := _LACKING.match(text)):
        for segment, port in config.nodes[by].segments.items():
            if port.device == lacking[1]:
                text = f"{lacking[0]} of segment {segment}{text[lacking.end() :]}"
    return _NUMBERED.sub(name, text)
