"""The file of `hafwctl backup`: one JSON document, compressed with gzip. Pure.

It is not an archive: it has no links, and only the files that its configuration names. gzip's
checksum and length reveal damage and truncation. Everything is validated in `decode_backup`.
Readers skip unknown fields, so `VERSION` rises only if an older release would restore wrongly.
"""

from __future__ import annotations

import gzip
import zlib
from collections.abc import Iterator
from ipaddress import ip_address
from itertools import pairwise
from pathlib import Path, PurePath
from typing import Annotated, Literal

import msgspec

from cluster.raft.state import (
    Command,
    Delay,
    GroupSettings,
    Name,
    SetGroup,
    SetOrder,
    SetWeights,
    State,
    Weight,
)
from cluster.raft.state_machine import apply
from hafw.base.crypto.keyring import KEY_BYTES, KEY_NAMES, decode_keyring
from hafw.base.errors import ConfigError, RefusedError
from hafw.base.ipc.untrusted import one_line
from hafw.config.load import CLUSTER_BYTES_MAX, read_cluster
from hafw.config.model import ClusterConfig
from hafw.config.text_file import FILE_BYTES_MAX, Errors
from hafw.features.services.bundle import BYTES_MAX as SERVICE_BYTES_MAX
from hafw.features.services.bundle import ServiceFile, contents_of
from hafw.features.services.dhcp_table import LINES_MAX
from hafw.features.services.disk import declared_paths
from hafw.lists.cluster_time import ClockReading
from hafw.lists.spans import FOREVER, SPANS_MAX, Lists, active_spans, range_of, spans_of
from hafw.node.web.tokens import MERGED_MAX, SharedToken
from hafw.policy.reader import read_policy
from hafw.policy.sources import Sources

VERSION = 1
BYTES_MAX = 256 << 20
"""The size limit, before and after decompression. It fits the largest policy and live lists."""
FIRST_KEY = b'"hafw_backup"'
NAME_BYTES_MAX, PATH_BYTES_MAX = 240, 2048
"""Linux allows 255 bytes for a file name, and the name of a temporary file is a little longer."""
_GZIP = 16 + zlib.MAX_WBITS

ApiFile = Literal["api-tokens.json", "api.pem"]
_Time = Annotated[int, msgspec.Meta(ge=1, lt=FOREVER)]
_SetName = Annotated[str, msgspec.Meta(pattern=r"^live_[\w.-]{1,2600}[46]\Z")]


class SavedEntry(msgspec.Struct, frozen=True, array_like=True):
    """A range of addresses in a live list. The times are in milliseconds since 1970."""

    first: str
    last: str
    added_ms: _Time
    until_ms: _Time | None
    """None for an entry without a timeout."""


class SavedGroup(msgspec.Struct, frozen=True, omit_defaults=True):
    """What operators have set for a group by command. The defaults leave it to cluster.yaml."""

    order: tuple[Name, ...] = ()
    preempt: tuple[bool, Delay] | None = None
    weights: dict[Name, Weight] = {}


class Backup(msgspec.Struct, frozen=True):
    """Everything from which a cluster can be built again."""

    hafw_backup: int
    release: str
    created: str
    node: str
    """The gateway on which the backup was made."""
    cluster: str
    policy: str
    named: dict[str, str] = {}
    """The files that the policy names, as in its pack."""
    lists: dict[_SetName, list[SavedEntry]] = {}
    groups: dict[str, SavedGroup] = {}
    keys: dict[str, bytes] = {}
    """The cluster's keys by file name, if they were asked for."""
    api: dict[ApiFile, Annotated[bytes, msgspec.Meta(max_length=1 << 20)]] = {}
    """With the keys: the local tokens and the certificate of `node`'s HTTP API, by file name."""
    services: dict[str, ServiceFile | None] = {}
    """The services' files by their paths. None stands for a file that must not exist."""
    dhcp_leases: Annotated[list[str], msgspec.Meta(max_length=LINES_MAX)] = []
    """The lines of dnsmasq's lease file. A restore skips those that are invalid or have ended."""
    shared_tokens: Annotated[list[SharedToken], msgspec.Meta(max_length=MERGED_MAX)] = []
    """With the keys: the API tokens that are valid on all gateways."""


class _Version(msgspec.Struct, frozen=True):
    """The one field that all versions of the file have."""

    hafw_backup: int


def encode_backup(backup: Backup) -> bytes:
    """Return the content of a backup's file."""
    return gzip.compress(msgspec.json.encode(backup) + b"\n", compresslevel=6, mtime=0)


def looks_like_backup(start: bytes) -> bool:
    """Return True if these first bytes of a file are those of a backup."""
    try:
        return FIRST_KEY in zlib.decompressobj(_GZIP).decompress(start, 64)
    except zlib.error:
        return False


def decode_backup(content: bytes, file: str, cluster: str | None = None) -> Backup:
    """Decode and validate the content of a backup's file. Raises RefusedError.

    `cluster` is the text of a cluster.yaml to use instead of the backup's.
    """
    try:
        plain = _decompress(content)
        version = msgspec.json.decode(plain, type=_Version).hafw_backup
        if version != VERSION:
            raise RefusedError(
                f"{file} is a backup of version {version}, and this release reads version "
                f"{VERSION}: install the release of hafw that made it"
            )
        backup = msgspec.json.decode(plain, type=Backup)
        if cluster is not None:
            backup = msgspec.structs.replace(backup, cluster=cluster)
        return _validated(backup)
    except ConfigError as error:
        lines = [f"{file} has a configuration that this release of hafw refuses:"]
        lines += map(one_line, str(error).splitlines())
        raise RefusedError("\n".join(lines)) from None
    except (ValueError, msgspec.MsgspecError, RecursionError) as error:
        raise RefusedError(f"{file} cannot be restored: {one_line(str(error), 300)}") from None


def _decompress(content: bytes) -> bytes:
    """Return the JSON text of a backup. Raises ValueError."""
    if not looks_like_backup(content[:4096]):
        raise ValueError("it is not a file of hafwctl backup, or its beginning is damaged")
    stream = zlib.decompressobj(_GZIP)
    try:
        plain = stream.decompress(content, BYTES_MAX + 1)
    except zlib.error:
        raise ValueError("it is damaged") from None
    if max(len(content), len(plain)) > BYTES_MAX:
        raise ValueError(f"it has more than {BYTES_MAX >> 20} MiB")
    if not stream.eof:
        raise ValueError("it is truncated or damaged")
    if stream.unused_data:
        raise ValueError("other data follows its end")
    return plain


def _validated(backup: Backup) -> Backup:
    """Return the backup without files that its configuration does not name.

    Raises ValueError or ConfigError.
    """
    if len(backup.cluster.encode()) > CLUSTER_BYTES_MAX:
        raise ValueError("its cluster.yaml is too long")
    config = read_cluster(backup.cluster)
    sources = _RecordingSources(Path(), {**backup.named, "": backup.policy})
    read_policy(Path(), config, sources)
    named = {name: text for name, text in backup.named.items() if name in sources.used}
    for name in named:
        _check_file_name(name)
    declared = declared_paths(config, backup.services)
    services = {path: file for path, file in backup.services.items() if path in declared}
    if sum(map(len, contents_of(services).values())) > SERVICE_BYTES_MAX:
        raise ValueError(f"its services' files have more than {SERVICE_BYTES_MAX >> 20} MiB")
    if backup.keys:
        _check_keys(backup.keys)
    if sum(map(len, backup.lists.values())) > SPANS_MAX:
        raise ValueError(f"its live lists have more than {SPANS_MAX:,} entries")
    restored_lists(backup)
    _check_groups(backup, config)
    shown = {key: one_line(getattr(backup, key), 100) for key in ("release", "created", "node")}
    return msgspec.structs.replace(backup, named=named, services=services, **shown)


class _RecordingSources(Sources):
    """The files of a policy whose own text has the name "", with a record of those in use."""

    def __init__(self, file: Path, unpacked: dict[str, str]) -> None:
        super().__init__(file, unpacked)
        self.policy = ""
        self.used: set[str] = set()

    def shown(self, name: str) -> str:
        """Return the name of a file for error messages."""
        return name or "policy.yaml"

    def text(self, name: str, bytes_max: int = FILE_BYTES_MAX, errors: Errors = "replace") -> str:
        """Return the text of a file. Raises ValueError if hafwd would not read such a file."""
        text = super().text(name, bytes_max, errors)
        if len(text) > bytes_max:
            raise ValueError(f"its file {self.shown(name)} is too long")
        self.used.add(name)
        return text


def _check_file_name(name: str) -> None:
    """Raise ValueError if no file can have this name."""
    path = PurePath(name)
    too_long = len(name.encode()) > PATH_BYTES_MAX or any(
        len(part.encode()) > NAME_BYTES_MAX for part in path.parts
    )
    if too_long or path.name in ("", "..") or not name.isprintable():
        raise ValueError(f"its policy names the impossible file {name!r}")


def _check_keys(keys: dict[str, bytes]) -> None:
    """Raise ValueError unless these are the valid keys of a gateway."""
    if keys.keys() != set(KEY_NAMES["gateway"]):
        raise ValueError(f"its keys are not {', '.join(KEY_NAMES['gateway'])}")
    decode_keyring(keys["sync.key"])
    if any(len(key) != KEY_BYTES for name, key in keys.items() if name != "sync.key"):
        raise ValueError(f"one of its keys does not have {KEY_BYTES} bytes")


def _check_groups(backup: Backup, config: ClusterConfig) -> None:
    """Raise ValueError if Raft would refuse a setting of a group."""
    groups = (
        GroupSettings(name, group.index, tuple(group.order))
        for name, group in config.groups.items()
    )
    state = State(groups=tuple(groups))
    for command in group_commands(backup):
        if refusal := apply(state, command)[1]:
            raise ValueError(refusal)


# ---- live lists and groups ---------------------------------------------------------------------


def saved_lists(lists: Lists, clock: ClockReading) -> dict[str, list[SavedEntry]]:
    """Convert the entries that are neither deleted nor expired, and time them by the system clock.

    An update keeps its cluster time, which orders it among those of the other gateways.
    """
    saved: dict[str, list[SavedEntry]] = {}
    for name, spans in lists.items():
        for span in active_spans(spans, clock.now_ms):
            start, _, (added_ms, until_ms) = span
            first, last = (str(ip_address(bound.to_bytes(len(start)))) for bound in range_of(span))
            ends_ms = None if until_ms == FOREVER else until_ms - clock.now_ms + clock.system_ms
            entry = SavedEntry(first, last, added_ms, ends_ms)
            saved.setdefault(name, []).append(entry)
    return saved


def restored_lists(backup: Backup) -> Lists:
    """Return a backup's live lists. Each entry expires when it would have. Raises ValueError."""
    lists: Lists = {}
    for name, entries in backup.lists.items():
        family = int(name[-1])
        spans = lists.setdefault(name, [])
        for entry in entries:
            first = ip_address(entry.first)
            last = ip_address(entry.last)
            if not first.version == last.version == family or int(first) > int(last):
                raise ValueError(f"{first}-{last} in {name} is no range of IPv{family} addresses")
            stamp = entry.added_ms, entry.until_ms or FOREVER
            spans += spans_of([(int(first), int(last))], family, stamp)
        if any(left[1] > right[0] for left, right in pairwise(spans)):
            raise ValueError(f"the entries of {name} overlap or are not sorted")
    return lists


def saved_groups(state: State) -> dict[str, SavedGroup]:
    """Return the settings of groups that operators have made by command."""
    groups = {
        group.name: SavedGroup(
            group.preferred,
            None if group.preempts_as_in_file else (group.preempt, group.preempt_after_s),
            group.weights or {},
        )
        for group in state.groups
    }
    return {name: saved for name, saved in groups.items() if saved != SavedGroup()}


def group_commands(backup: Backup) -> Iterator[Command]:
    """Yield the Raft commands that restore the settings of groups. All can be repeated."""
    for name, group in backup.groups.items():
        if group.order:
            yield SetOrder(name, group.order)
        if group.preempt:
            yield SetGroup(name, *group.preempt)
        if group.weights:
            yield SetWeights(name, group.weights)
