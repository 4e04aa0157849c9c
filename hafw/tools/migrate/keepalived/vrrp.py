"""Extraction of one node's VRRP instances from its keepalived.conf. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address, ip_address
from itertools import pairwise

from hafw.tools.migrate.keepalived.blocks import BlockParser, Statement
from hafw.tools.migrate.keepalived.left_out import explain_keepalived_statement
from hafw.tools.migrate.keepalived.preprocessor import preprocess
from hafw.tools.migrate.keepalived.sources import ConfigSource, LeftOutStatement

Address = IPv4Address | IPv6Address

DEFAULT_DEVICE = "eth0"
DEFAULT_PRIORITY = 100
"""keepalived's default interface and priority."""

_TOP_WORDS = frozenset(
    ("global_defs", "vrrp_instance", "vrrp_sync_group", "vrrp_script", "virtual_server")
)
_SHARED_WORDS = ("track_interface", "track_script", "notify_master", "notify_backup", "notify")
"""The statements that both an instance and a sync group may have."""
_WEIGHT_FLAGS = ("sync_group_tracking_weight", "global_tracking")


@dataclass(frozen=True, slots=True)
class VrrpAddress:
    """A virtual address from keepalived.conf, with its interface and its position in the file.

    `prefix` is None for a host address (keepalived's default), which says nothing about the
    network.
    """

    address: Address
    prefix: int | None
    device: str
    file: str
    line: int


@dataclass(frozen=True, slots=True)
class NotifyScript:
    """A notify script, with the `kind` (INSTANCE or GROUP) and the `name` of its block."""

    statement: Statement
    kind: str
    name: str


@dataclass(slots=True)
class VrrpInstance:
    """A ``vrrp_instance`` as one node has it configured.

    `sources` and `peers` are the nodes' own addresses, as far as the file gives them. `keeps_mac`
    is True if the VIPs already use the virtual MAC.
    """

    name: str
    file: str
    line: int
    device: str = DEFAULT_DEVICE
    vrid: int | None = None
    priority: int = DEFAULT_PRIORITY
    is_master: bool | None = None
    vips: list[VrrpAddress] = field(default_factory=list)
    sources: list[Address] = field(default_factory=list)
    peers: list[Address] = field(default_factory=list)
    keeps_mac: bool = False
    tracks_own_device: bool = True
    """False with `dont_track_primary`."""
    tracked_devices: list[Statement] = field(default_factory=list)
    """The `track_interface` lines of the instance and of its sync group."""
    tracked_scripts: list[Statement] = field(default_factory=list)
    """The `track_script` lines, likewise."""
    unheeded: list[Statement] = field(default_factory=list)
    """Those of the tracked lines that keepalived ignores if they have a weight."""
    notifies: list[NotifyScript] = field(default_factory=list)
    routes: list[Statement] = field(default_factory=list)
    vmacs: list[str] = field(default_factory=list)
    """The names of the interface that `use_vmac` creates."""
    preempt_delay_s: float | None = 0.0
    """None if the instance does not preempt."""


@dataclass(frozen=True, slots=True)
class PingScript:
    """A ``vrrp_script`` that only pings one address."""

    address: Address
    file: str
    line: int


@dataclass(slots=True)
class KeepalivedConfig:
    """The settings from one node's keepalived.conf. `node_id` is its name in ``@name`` lines."""

    file: str
    node_id: str | None = None
    router_id: str = ""
    instances: list[VrrpInstance] = field(default_factory=list)
    sync_groups: dict[str, list[str]] = field(default_factory=dict)
    scripts: dict[str, Statement] = field(default_factory=dict)
    """The `vrrp_script` blocks, by name."""
    script_user: tuple[str, ...] = ()
    """The default user of scripts, and their group if it is given."""

    def is_reversed(self, line: Statement) -> bool:
        """Return True if a line of `track_script` counts the script's success as a failure."""
        own = [
            statement
            for statement in self.scripts[line.keyword].inner
            if statement.keyword == "weight"
        ]
        words = [word for statement in (*own, line) for word in statement.words[1:]]
        return [word for word in words if word.endswith("reverse")][-1:] == ["reverse"]

    def ping_of(self, line: Statement) -> PingScript | None:
        """Return the ping that a line of `track_script` requires, if that is all it does.

        A weighted ping is not required, because its failure only lowers the priority.
        """
        script = self.scripts.get(line.keyword)
        if not script or self.is_reversed(line) or number(self.weight_of(line).lstrip("+-"), 0):
            return None
        return _parse_ping(script)

    def weight_of(self, line: Statement) -> str:
        """Return the weight of a line of `track_script` as it is written, or an empty string."""
        own = [
            statement.value
            for statement in self.scripts[line.keyword].inner
            if statement.keyword == "weight"
        ]
        return weight_word(line) or "".join(own[-1:])


def weight_word(line: Statement) -> str:
    """Return the word after ``weight`` in a tracker's line, or an empty string."""
    return next((value for key, value in pairwise(line.words[1:]) if key == "weight"), "")


def read_vrrp(
    source: ConfigSource, node_id: str | None, left_out: list[LeftOutStatement]
) -> KeepalivedConfig:
    """Parse a keepalived.conf for one node, and append unsupported statements to `left_out`.

    Invalid statements go there too. Raises ConfigError if the file is too large or too deeply
    nested.
    """
    node = KeepalivedConfig(source.file, node_id)
    blocks = BlockParser(left_out, top_words=_TOP_WORDS)
    reader = _VrrpReader(node, left_out)
    for statement in blocks.read(preprocess(source, node_id)):
        reader.read_statement(statement)
    reader.finish()
    return node


class _VrrpReader:
    """A reader that fills a `KeepalivedConfig` from the top-level statements of a
    keepalived.conf."""

    def __init__(self, node: KeepalivedConfig, left_out: list[LeftOutStatement]) -> None:
        self._node = node
        self._left_out = left_out
        self._device = DEFAULT_DEVICE
        self._sync_groups: list[Statement] = []

    def read_statement(self, statement: Statement) -> None:
        """Process one top-level statement."""
        match statement.keyword:
            case "global_defs":
                self._read_globals(statement)
            case "vrrp_instance":
                self._node.instances.append(self._read_instance(statement))
            case "vrrp_sync_group":
                self._read_sync_group(statement)
            case "vrrp_script":
                self._node.scripts[statement.value] = statement
            case _:
                self._report_unsupported(statement)

    def finish(self) -> None:
        """Give the instances what their sync groups track and notify, and find the ping scripts.

        Call this after all statements have been read.
        """
        node = self._node
        for block in self._sync_groups:
            names = node.sync_groups[block.value]
            members = [instance for instance in node.instances if instance.name in names]
            heeds_weights = any(statement.keyword in _WEIGHT_FLAGS for statement in block.inner)
            for instance in members if len(members) > 1 and not heeds_weights else ():
                instance.unheeded = [*instance.tracked_devices, *instance.tracked_scripts]
            for statement in block.inner:
                if statement.keyword in _SHARED_WORDS and not members:
                    self._report_invalid(statement, statement.keyword, "its group has no instance")
                for instance in members if statement.keyword in _SHARED_WORDS else ():
                    _add_shared(instance, statement, "GROUP", block.value)
        lines = [line for instance in node.instances for line in instance.tracked_scripts]
        for name in sorted(node.scripts.keys() - {line.keyword for line in lines}):
            why = "nothing tracks it, so keepalived does not run it either"
            self._report_invalid(node.scripts[name], f"vrrp_script {name[:40]}", why)

    def _report_unsupported(self, statement: Statement, *, is_global: bool = False) -> None:
        """Report a statement that has no equivalent in cluster.yaml."""
        self._left_out.append(explain_keepalived_statement(statement, is_global=is_global))

    def _report_invalid(self, statement: Statement, what: str, why: str) -> None:
        """Report a statement whose value is invalid."""
        self._left_out.append(LeftOutStatement(statement.file, statement.line, what, why, ""))

    def _read_globals(self, block: Statement) -> None:
        """Read the node's name and defaults from `global_defs`, and report the rest."""
        for statement in block.inner:
            if statement.keyword == "router_id":
                self._node.router_id = statement.value
            elif statement.keyword == "script_user":
                self._node.script_user = statement.words[1:]
            elif statement.keyword == "default_interface" and statement.value:
                self._device = statement.value
            else:
                self._report_unsupported(statement, is_global=True)

    def _read_sync_group(self, block: Statement) -> None:
        """Record the instances of a `vrrp_sync_group`, and keep the block for `finish`."""
        self._sync_groups.append(block)
        members = self._node.sync_groups.setdefault(block.value, [])
        for statement in block.inner:
            if statement.keyword == "group":
                names = [word for line in statement.inner for word in line.words]
                members += [*statement.words[1:], *names]
            elif statement.keyword not in (*_SHARED_WORDS, *_WEIGHT_FLAGS):
                self._report_unsupported(statement)

    def _read_instance(self, block: Statement) -> VrrpInstance:
        """Parse a `vrrp_instance` block."""
        instance = VrrpInstance(block.value, block.file, block.line, self._device)
        vmac_names: list[str] = []
        addresses: list[Statement] = []
        for statement in block.inner:
            match statement.keyword:
                case "interface":
                    instance.device = statement.value or instance.device
                case "state":
                    instance.is_master = statement.value.upper() == "MASTER"
                case "virtual_router_id":
                    instance.vrid = self._read_byte_value(statement, None)
                case "priority":
                    instance.priority = (
                        self._read_byte_value(statement, DEFAULT_PRIORITY) or DEFAULT_PRIORITY
                    )
                case "use_vmac":
                    instance.keeps_mac = True
                    vmac_names.append(statement.value)
                case keyword if keyword in _SHARED_WORDS:
                    _add_shared(instance, statement, "INSTANCE", instance.name)
                case "dont_track_primary":
                    instance.tracks_own_device = False
                    self._report_unsupported(statement)
                case "virtual_routes":
                    instance.routes += statement.inner
                case "preempt_delay":
                    instance.preempt_delay_s = number(statement.value, 0)
                case "preempt" | "nopreempt":
                    pass
                case "virtual_ipaddress" | "virtual_ipaddress_excluded":
                    addresses += statement.inner
                case "unicast_src_ip" | "mcast_src_ip":
                    instance.sources += _parse_address(statement.value)
                case "unicast_peer":
                    instance.peers += [
                        a for line in statement.inner for a in _parse_address(line.keyword)
                    ]
                case _:
                    self._report_unsupported(statement)
        # nopreempt has no effect on an instance that starts as MASTER.
        if not instance.is_master and any(
            statement.keyword == "nopreempt" for statement in block.inner
        ):
            instance.preempt_delay_s = None
        instance.vmacs = [name or f"vrrp.{instance.vrid}" for name in dict.fromkeys(vmac_names)]
        # A VIP may name the interface that use_vmac creates.
        for statement in addresses:
            instance.vips += self._read_vip(statement, instance.device, instance.vmacs)
        return instance

    def _read_byte_value(self, statement: Statement, default: int | None) -> int | None:
        """Return the statement's value if it is from 1 to 255. Else report it and return
        `default`.
        """
        value = statement.value
        if value.isascii() and value.isdigit() and 1 <= int(value[:9]) <= 255:
            return int(value)
        self._report_invalid(statement, statement.keyword, "is not a number between 1 and 255")
        return default

    def _read_vip(
        self, statement: Statement, device: str, vmacs: list[str]
    ) -> Iterator[VrrpAddress]:
        """Yield the VIP of one `virtual_ipaddress` line, or report the line as invalid."""
        words = statement.words
        found = _parse_address(statement.keyword)
        if not found:
            self._report_invalid(statement, "a VIP", "it is not a valid address")
            return
        named = next((b for a, b in pairwise(words) if a == "dev"), device)
        prefix = statement.keyword.partition("/")[2]
        has_prefix = prefix.isascii() and prefix.isdigit() and len(prefix) < 4
        address = found[0]
        yield VrrpAddress(
            address,
            int(prefix) if has_prefix and int(prefix) < address.max_prefixlen else None,
            device if named in vmacs else named,
            statement.file,
            statement.line,
        )


def number(word: str, default: float) -> float:
    """Parse a decimal number without a sign, or return `default` if the word is none."""
    return (
        float(word) if re.fullmatch(r"[0-9]{1,9}(\.[0-9]{0,9})?|\.[0-9]{1,9}", word) else default
    )


def _add_shared(instance: VrrpInstance, statement: Statement, kind: str, name: str) -> None:
    """Add one of `_SHARED_WORDS` to an instance. It stands in the block `kind` `name`."""
    if statement.keyword == "track_interface":
        instance.tracked_devices += _entries(statement)
    elif statement.keyword == "track_script":
        instance.tracked_scripts += _entries(statement)
    else:
        instance.notifies.append(NotifyScript(statement, kind, name))


def _entries(block: Statement) -> list[Statement]:
    """Return the lines of a block, preceded by any words that directly follow its keyword."""
    inline = [Statement(block.file, block.line, block.words[1:])] if block.value else []
    return [*inline, *block.inner]


def _parse_ping(script: Statement) -> PingScript | None:
    """Return the ping that a `vrrp_script` runs, or None if the script does anything else."""
    words = " ".join(w for s in script.inner if s.keyword == "script" for w in s.words[1:]).split()
    found = [address for word in words for address in _parse_address(word)]
    is_ping = bool(words) and words[0].rpartition("/")[2] in ("ping", "ping6", "fping")
    if not is_ping or len(found) != 1 or any(c in word for word in words for c in "|&;$`"):
        return None
    return PingScript(found[0], script.file, script.line)


def _parse_address(text: str) -> list[Address]:
    """Parse an address, ignoring its prefix length and zone. The list is empty if it is
    invalid.
    """
    try:
        return [ip_address(text.partition("/")[0].partition("%")[0])]
    except ValueError:
        return []
