"""Point radvd's file at the interfaces that have the VIPs, and find what would harm hosts. Pure.

The name of such an interface contains the VRID. An alternative name would not help: radvd looks
for its link-local address under the primary name, and silently ignores an interface without one.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from ipaddress import IPv4Address, IPv6Address
from itertools import pairwise
from typing import NamedTuple

from hafw.config.attraction.model import eui64_link_local
from hafw.config.model import ClusterConfig
from hafw.config.services import ServiceConfig

_TOKEN = re.compile(r'#[^\n]*|"[^"\n]*"|[{};/]|[^\s{};/"]+')
_VIRTUAL_NAME = re.compile(r"hv\d+-(.+)")


class _Word(NamedTuple):
    """A token of the file. `text` is in lower case, because radvd's keywords ignore case."""

    text: str
    start: int
    end: int


@dataclass
class _Block:
    """An `interface` statement."""

    name: str
    place: _Word
    words: list[_Word] = field(default_factory=list)

    def find(self, keyword: str, value: str) -> _Word | None:
        """Return the keyword of a setting that has this value, or None."""
        for first, second in pairwise(self.words):
            if (first.text, second.text) == (keyword, value):
                return first
        return None

    def addresses(self, keyword: str) -> Iterator[tuple[_Word, IPv6Address]]:
        """Yield the addresses that the settings with this keyword list."""
        is_listing = False
        for word in self.words:
            if word.text == keyword:
                is_listing = True
            elif word.text == "}":
                is_listing = False
            elif is_listing:
                with suppress(ValueError):
                    yield word, IPv6Address(word.text)

    def automatic_prefix(self) -> _Word | None:
        """Return a `prefix` that takes its network from the interface's addresses, or None."""
        prefix = None
        for word, following in pairwise(self.words):
            if (word.text, following.text) == ("prefix", "::"):
                prefix = word
            elif word.text in ("base6interface", "base6to4interface"):
                prefix = None
            elif prefix and word.text in ("}", "prefix"):
                break
        return prefix

    @property
    def is_router(self) -> bool:
        """True if hosts would send packets to the source of the advertisements."""
        if not self.find("advsendadvert", "on"):
            return False
        has_route = any(word.text == "route" for word in self.words)
        return has_route or not self.find("advdefaultlifetime", "0")


class RadvdFile:
    """The file of a service, as one gateway would use it."""

    def __init__(
        self, config: ClusterConfig, node: str, service: ServiceConfig, content: bytes
    ) -> None:
        self._config = config
        self._node = node
        self._groups = [config.groups[name] for name in config.service_groups(service)]
        self._text = content.decode("latin-1")
        self._blocks = _parse(self._text)

    def translated(self) -> bytes | None:
        """Return the file with the names of the VIPs' interfaces, or None if it has them."""
        taken = {block.name for block in self._blocks}
        pieces = []
        position = 0
        for block in self._blocks:
            interfaces = list(self._interfaces(block))
            if len(interfaces) == 1 and interfaces[0] not in taken:
                taken.add(interfaces[0])
                pieces += [self._text[position : block.place.start], interfaces[0]]
                position = block.place.end
        if not pieces:
            return None
        return "".join([*pieces, self._text[position:]]).encode("latin-1")

    def check(self, *, can_translate: bool) -> None:
        """Raise ValueError, with the line, if hosts would get a wrong router or no network."""
        taken = set()
        for block in self._blocks:
            interfaces = self._interfaces(block)
            if not interfaces:
                self._check_other_interface(block)
                continue
            if len(interfaces) > 1:
                raise self._error(block.place, f"name one of {' and '.join(interfaces)}")
            ((interface, sources),) = interfaces.items()
            if interface in taken:
                raise self._error(block.place, "an earlier `interface` means the same segment")
            taken.add(interface)
            if interface != block.name and not can_translate:
                raise self._error(block.place, f"without systemd, the name must be {interface}")
            self._check_settings(block, sources)

    def _check_other_interface(self, block: _Block) -> None:
        """Raise ValueError if a router is advertised where no VIP could take over."""
        if not block.is_router:
            return
        segments = self._segments(block.name)
        ports = self._config.nodes[self._node].segments
        for segment in segments:
            # On a routed segment, the neighbours do use the gateway's own address.
            is_routed = any(not group.vrid and segment in group.segments for group in self._groups)
            if is_routed and block.name == ports[segment].device:
                return
        if segments:
            reason = f"segment {segments[0]} has no IPv6 VIP that could be the hosts' router"
            raise self._error(block.place, f"{reason}; add one to the group's `vips`")
        patterns = [device.on(self._node) for device in self._config.devices.values()]
        if not any(fnmatchcase(block.name, pattern) for pattern in patterns):
            reason = "`interface` must name one of cluster.yaml's `devices`, or a segment"
            raise self._error(block.place, f"{reason}: {', '.join(ports)}")

    def _check_settings(self, block: _Block, sources: set[IPv6Address]) -> None:
        """Raise ValueError for a setting that cannot work on an interface with VIPs."""
        if prefix := block.automatic_prefix():
            reason = "radvd cannot derive a prefix from a VIP; write the network instead of ::"
            raise self._error(prefix, reason)
        listed = list(block.addresses("advrasrcaddress"))
        if listed and sources.isdisjoint(address for _, address in listed):
            reason = "AdvRASrcAddress names no VIP, so radvd would be silent; remove the setting"
            raise self._error(listed[0][0], reason)
        own: set[IPv4Address | IPv6Address] = set()
        for node in self._config.nodes.values():
            for port in node.segments.values():
                own.update(address.ip for address in port.addresses)
        servers = list(block.addresses("rdnss"))
        if len(servers) == 1 and servers[0][1] in own:
            reason = "RDNSS names one gateway's own address, which fails with it; name the VIP"
            raise self._error(servers[0][0], reason)

    def _interfaces(self, block: _Block) -> dict[str, set[IPv6Address]]:
        """Return the IPv6 addresses of each interface with VIPs that a statement could mean."""
        found = {}
        for segment in self._segments(block.name):
            for group in self._groups:
                vips = {vip for vip in group.vips.get(segment, ()) if isinstance(vip, IPv6Address)}
                if group.vrid and vips:
                    found[group.device(segment)] = vips | {eui64_link_local(group.virtual_mac)}
        if block.name in found:
            return {block.name: found[block.name]}
        return found

    def _segments(self, name: str) -> list[str]:
        """Return the segments that a name means: their own, their card's, or with any VRID."""
        ports = self._config.nodes[self._node].segments
        if on_card := [segment for segment, port in ports.items() if port.device == name]:
            return on_card
        if name in ports:
            return [name]
        if (virtual := _VIRTUAL_NAME.fullmatch(name)) and virtual[1] in ports:
            return [virtual[1]]
        for node in self._config.nodes.values():  # The gateways' cards may have different names.
            for segment, port in node.segments.items():
                if port.device == name and segment in ports:
                    return [segment]
        return []

    def _error(self, word: _Word, reason: str) -> ValueError:
        """Return the error for a word of the file."""
        line = self._text.count("\n", 0, word.start) + 1
        return ValueError(f"line {line}: {reason}")


def translated_file(
    config: ClusterConfig, node: str, service: ServiceConfig, contents: Mapping[str, bytes]
) -> bytes | None:
    """Return the copy that a service's radvd must read instead of its file, or None."""
    path = service.preset.radvd_file
    if not (service.covers(path) and path in contents):
        return None
    return RadvdFile(config, node, service, contents[path]).translated()


def radvd_problem(
    config: ClusterConfig,
    node: str,
    service: ServiceConfig,
    contents: Mapping[str, bytes],
    *,
    has_systemd: bool,
) -> str:
    """Return why an apply must refuse a service's file for radvd, or ""."""
    path = service.preset.radvd_file
    if not (service.covers(path) and path in contents):
        return ""
    try:
        RadvdFile(config, node, service, contents[path]).check(can_translate=has_systemd)
    except ValueError as error:
        return f"{path}, {error}"
    return ""


def _parse(text: str) -> list[_Block]:
    """Return the `interface` statements of a file. The syntax is left to radvd's own check."""
    blocks: list[_Block] = []
    depth = 0
    previous = ""
    for token in _TOKEN.finditer(text):
        word = _Word(token[0].lower(), token.start(), token.end())
        if word.text.startswith("#"):
            continue
        if depth == 0 and previous == "interface":
            blocks.append(_Block(token[0], word))
        elif blocks:
            blocks[-1].words.append(word)
        if word.text == "{":
            depth += 1
        elif word.text == "}":
            depth -= 1
        previous = word.text
    return blocks
