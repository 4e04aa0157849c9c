"""What a keepalived.conf says of one node's virtual routers. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address, ip_address
from itertools import pairwise

from hafw.keepalived.blocks import Blocks, Statement
from hafw.keepalived.expand import expand
from hafw.keepalived.left_out import of_keepalived, of_tracked_device
from hafw.keepalived.sources import LeftOut, Source

Address = IPv4Address | IPv6Address

DEVICE = "eth0"
PRIORITY = 100
"""keepalived's defaults."""

_TOP_WORDS = frozenset(
    ("global_defs", "vrrp_instance", "vrrp_sync_group", "vrrp_script", "virtual_server")
)


@dataclass(frozen=True, slots=True)
class Vip:
    """`prefix` is None where none is written: keepalived then takes a /32, which says nothing of
    the network."""

    address: Address
    prefix: int | None
    device: str
    file: str
    line: int


@dataclass(slots=True)
class Instance:
    """A ``vrrp_instance`` on one node. `sources` and `peers` are the nodes' own addresses, as far
    as they are written; `keeps_mac`: its VIPs have the virtual MAC already."""

    name: str
    file: str
    line: int
    device: str = DEVICE
    vrid: int | None = None
    priority: int = PRIORITY
    is_master: bool | None = None
    vips: list[Vip] = field(default_factory=list)
    sources: list[Address] = field(default_factory=list)
    peers: list[Address] = field(default_factory=list)
    keeps_mac: bool = False
    tracked_devices: list[Statement] = field(default_factory=list)
    """The lines of `track_interface`, its own and those of its sync group."""


@dataclass(frozen=True, slots=True)
class Ping:
    """A check that does nothing but ping one address."""

    address: Address
    file: str
    line: int


@dataclass(slots=True)
class VrrpNode:
    """One node, as its file has it. `node_id` is its name in ``@name`` conditions."""

    file: str
    node_id: str | None = None
    router_id: str = ""
    instances: list[Instance] = field(default_factory=list)
    sync_groups: dict[str, list[str]] = field(default_factory=dict)
    pings: list[Ping] = field(default_factory=list)
    """Those that an instance or group heeds."""


def read_vrrp(source: Source, node_id: str | None, left_out: list[LeftOut]) -> VrrpNode:
    """Raises ConfigError: too large or too deep. Everything else that is wrong is left out."""
    node = VrrpNode(source.file, node_id)
    blocks = Blocks(left_out, top_words=_TOP_WORDS)
    reader = _Reader(node, left_out)
    for statement in blocks.read(expand(source, node_id)):
        reader.take(statement)
    reader.judge_checks()
    reader.share_tracked_devices()
    return node


class _Reader:
    def __init__(self, node: VrrpNode, left_out: list[LeftOut]) -> None:
        self._node = node
        self._left_out = left_out
        self._device = DEVICE
        self._scripts: dict[str, Statement] = {}
        self._tracked: list[Statement] = []
        self._group_devices: list[tuple[str, Statement]] = []

    def take(self, statement: Statement) -> None:
        """What stands at the top of the file."""
        match statement.keyword:
            case "global_defs":
                self._global(statement)
            case "vrrp_instance":
                self._node.instances.append(self._instance(statement))
            case "vrrp_sync_group":
                self._sync_group(statement)
            case "vrrp_script":
                self._scripts[statement.value] = statement
            case _:
                self._leave(statement)

    def judge_checks(self) -> None:
        """When all are known: a ping can be an upstream check."""
        heeded = {line.keyword for block in self._tracked for line in block.inner}
        pings = {name: found for name, s in self._scripts.items() if (found := _ping(s))}
        self._node.pings += [ping for name, ping in pings.items() if name in heeded]
        for name, script in self._scripts.items():
            if name not in pings:
                self._leave(script)
        for block in self._tracked:
            if any(line.keyword not in pings for line in block.inner):
                self._leave(block)

    def share_tracked_devices(self) -> None:
        """Give the devices that a sync group tracks to its instances, once all are known."""
        for group, line in self._group_devices:
            names = self._node.sync_groups[group]
            members = [instance for instance in self._node.instances if instance.name in names]
            for instance in members:
                instance.tracked_devices.append(line)
            if not members:
                self._left_out.append(of_tracked_device(line, is_watched=False))

    def _leave(self, statement: Statement, *, is_global: bool = False) -> None:
        self._left_out.append(of_keepalived(statement, is_global=is_global))

    def _refuse(self, statement: Statement, what: str, why: str, instead: str = "") -> None:
        self._left_out.append(LeftOut(statement.file, statement.line, what, why, instead))

    def _global(self, block: Statement) -> None:
        for statement in block.inner:
            if statement.keyword == "router_id":
                self._node.router_id = statement.value
            elif statement.keyword == "default_interface" and statement.value:
                self._device = statement.value
            else:
                self._leave(statement, is_global=True)

    def _sync_group(self, block: Statement) -> None:
        members = self._node.sync_groups.setdefault(block.value, [])
        for statement in block.inner:
            if statement.keyword == "group":
                names = [word for line in statement.inner for word in line.words]
                members += [*statement.words[1:], *names]
            elif statement.keyword == "track_interface":
                self._group_devices += [(block.value, line) for line in _entries(statement)]
            elif statement.keyword == "track_script":
                self._tracked.append(statement)
            else:
                self._leave(statement)

    def _instance(self, block: Statement) -> Instance:
        made = Instance(block.value, block.file, block.line, self._device)
        devices: dict[str, str] = {}
        addresses: list[Statement] = []
        for statement in block.inner:
            match statement.keyword:
                case "interface":
                    made.device = statement.value or made.device
                case "state":
                    made.is_master = statement.value.upper() == "MASTER"
                case "virtual_router_id":
                    made.vrid = self._number(statement, None)
                case "priority":
                    made.priority = self._number(statement, PRIORITY) or PRIORITY
                case "use_vmac":
                    made.keeps_mac = True
                    devices[statement.value] = ""
                case "track_script":
                    self._tracked.append(statement)
                case "track_interface":
                    made.tracked_devices += _entries(statement)
                case "preempt":
                    pass
                case "virtual_ipaddress" | "virtual_ipaddress_excluded":
                    addresses += statement.inner
                case "unicast_src_ip" | "mcast_src_ip":
                    made.sources += _addresses(statement.value)
                case "unicast_peer":
                    made.peers += [a for line in statement.inner for a in _addresses(line.keyword)]
                case _:
                    self._leave(statement)
        if not any(statement.keyword == "nopreempt" for statement in block.inner):
            self._leave(Statement(block.file, block.line, ("preempt",)))
        # A VIP may name the device that use_vmac makes.
        for statement in addresses:
            made.vips += self._vip(statement, made.device, devices)
        return made

    def _number(self, statement: Statement, default: int | None) -> int | None:
        value = statement.value
        if value.isascii() and value.isdigit() and 1 <= int(value[:9]) <= 255:
            return int(value)
        self._refuse(statement, statement.keyword, "is no number between 1 and 255")
        return default

    def _vip(self, statement: Statement, device: str, made: dict[str, str]) -> Iterator[Vip]:
        words = statement.words
        found = _addresses(statement.keyword)
        if not found:
            self._refuse(statement, "a VIP", "it is no address")
            return
        named = next((b for a, b in pairwise(words) if a == "dev"), device)
        prefix = statement.keyword.partition("/")[2]
        bits = int(prefix) if prefix.isascii() and prefix.isdigit() and len(prefix) < 4 else 999
        yield Vip(
            found[0],
            bits if bits < found[0].max_prefixlen else None,
            device if named in made else named,
            statement.file,
            statement.line,
        )


def _entries(block: Statement) -> list[Statement]:
    """Return the lines of a block, and as one more what follows its keyword without braces."""
    inline = [Statement(block.file, block.line, block.words[1:])] if block.value else []
    return [*inline, *block.inner]


def _ping(script: Statement) -> Ping | None:
    words = " ".join(w for s in script.inner if s.keyword == "script" for w in s.words[1:]).split()
    found = [address for word in words for address in _addresses(word)]
    is_ping = bool(words) and words[0].rpartition("/")[2] in ("ping", "ping6", "fping")
    if not is_ping or len(found) != 1 or any(c in word for word in words for c in "|&;$`"):
        return None
    return Ping(found[0], script.file, script.line)


def _addresses(text: str) -> list[Address]:
    """One or none. A prefix length and a device are cut off."""
    try:
        return [ip_address(text.partition("/")[0].partition("%")[0])]
    except ValueError:
        return []
