"""The policy files that operators edit, and how they relate to the revisions. Shell.

Each gateway records the *base* of a policy file: the revision that the file, with the files
that it names, was last equal to. Files that still equal their base have no unapplied edit, so
hafwd may replace them with a newer revision. Edited files are never replaced. Instead, an apply
compares base, revision in force and edit, as a three-way merge does, and is refused if it would
revert a change that was made in between.
"""

from __future__ import annotations

import re
import shutil
import stat
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from difflib import SequenceMatcher
from pathlib import Path, PurePath

import msgspec

from hafw.base.durable import fsync_directory, make_private, write_atomically
from hafw.base.errors import HafwError, StateError
from hafw.base.paths import NodePaths
from hafw.ledger.decisions import Decision, Revision, content_hash
from hafw.ledger.files import BASES, PolicyStore, encode_with_checksum
from hafw.policy.sources import HOSTS_FILE, Sources, is_pattern, unpack

MAIN = ""
"""The key of the policy file itself among its texts: copies of it have different names."""
BASES_MAX = 64
"""The working copies that were used longest ago are forgotten."""
_URL_KEY = re.compile(r"""url["']?\s*:[\s"'>|-]*(?i:http)""")
DIFF_LINES_MAX = 5000
"""Larger differences are not compared line by line, and count as a conflict."""
Texts = Mapping[str, str]


class BaseRevision(msgspec.Struct, frozen=True):
    """The revision that a policy file was last equal to."""

    number: int
    pack: str
    digests: dict[str, str] = {}
    """The digest of each text, so that edits are recognized after the pack has left the
    history.
    """
    written: bool = False
    """hafw wrote the files. Otherwise they are the operator's original."""


@dataclass(frozen=True, slots=True)
class Reverted:
    """A revision whose changes a policy file lacks."""

    revision: Revision
    refuse: bool
    """False if the operator may well mean it, so that a warning is enough."""


class PolicyFiles:
    """The policy files of one gateway. `configured` is the one that cluster.yaml names. All
    methods read files, so hafwd calls them in a thread."""

    def __init__(self, paths: NodePaths, config_file: Path, configured: Path) -> None:
        self._paths = paths
        self._config_file = config_file
        self.configured = configured
        self._store = PolicyStore(paths)

    def base(self, file: Path, head: Decision) -> BaseRevision | None:
        """Return the base of `file`, or None if it is not known."""
        file = file.resolve()
        base = self._bases().get(str(file))
        for revision in head.history:
            if (
                base
                and not base.written
                and (base.number, base.pack) == (revision.number, revision.pack)
            ):
                if revision.undone:  # The operator's edit counts as unapplied again.
                    base = BaseRevision(revision.number, revision.back)
            elif base is None or revision.number > base.number:
                applied = not (revision.undone or revision.confirm_s or revision.is_rollback)
                if applied and _origin(revision) == (self._paths.node, file):
                    base = BaseRevision(revision.number, revision.pack)
        return base

    def is_revision(self, head: Decision) -> bool:
        """Return whether the configured files equal the revision in force."""
        base = self.base(self.configured, head)
        known = base.digests if base and base.pack == head.pack else {}
        wanted = known or _digests(self._texts(head.pack) or {})
        return bool(wanted) and _digests(_read(self.configured, wanted)) == wanted

    def update(self, head: Decision) -> bool:
        """Replace the configured files with the revision in force, unless they were edited.
        Return whether they equal it afterwards. Raises StateError if they cannot be written."""
        make_private(self._config_file, self.configured)
        current = head.revision_of(head.pack)
        wanted = self._texts(head.pack)
        if head.on_trial or current is None or wanted is None:
            return False
        self._update_hosts(head, current, wanted[HOSTS_FILE])
        source = Path(current.file)
        is_copy = current.file and source != self.configured.resolve()
        if is_copy and self.base(source, head) and _read(source, wanted) == wanted:
            self._record(source, current)
        if _read(self.configured, wanted) == wanted:
            self._record(self.configured, current)
            return True
        if (old := self._unedited(head, wanted)) is None:
            return False
        directory = self.configured.parent
        found = _read(self.configured, wanted)
        changed = [n for n in wanted if not is_pattern(n) and found.get(n) != wanted[n]]
        matches = [n for p in wanted if is_pattern(p) for n in found.get(p, "").splitlines()]
        removed = [name for name in matches if name not in wanted]
        for name in (*changed, *removed):
            if why := self._why_not_writable(head, name, wanted, old):
                raise StateError(f"{directory / (name or self.configured.name)} {why}")
        try:
            for name in sorted(changed, key=lambda name: name == MAIN):
                file = directory / name if name else self.configured
                write_file(file, wanted[name], self.configured)
            for name in removed:
                (directory / name).unlink(missing_ok=True)
        except OSError as error:
            raise StateError(f"cannot write {error.filename}: {error.strerror}") from None
        self.record_written(self.configured, current)
        return True

    def _update_hosts(self, head: Decision, current: Revision, wanted: str) -> None:
        """Replace hosts.yaml unless it was edited, even if the policy's other files were.

        Commands change it while an operator may be at work on the policy. Raises StateError.
        """
        file = self.configured.with_name(HOSTS_FILE)
        found = _read(self.configured, {HOSTS_FILE: ""}).get(HOSTS_FILE)
        if found is None or not (found or wanted):
            return
        if found != wanted:
            base = self._bases().get(str(file.resolve()))
            is_base = base and base.digests.get(HOSTS_FILE) == content_hash(found.encode())
            undone = {revision.number for revision in head.history if revision.undone}
            if found and not (base and is_base and (base.written or base.number not in undone)):
                return
            try:
                if wanted:
                    write_file(file, wanted, self.configured)
                else:
                    file.unlink()
            except OSError as error:
                raise StateError(f"cannot write {error.filename}: {error.strerror}") from None
        self._record(file, current, written=found != wanted)

    def record_written(self, file: Path, revision: Revision) -> None:
        """Note that hafw has written `file`, and that edits of it are based on `revision`."""
        self._record(file, revision, written=True)

    def record_fetched(self, file: Path, head: Decision, pack: str) -> None:
        """Note that the operator has had `file` written, and that its edits start from `pack`."""
        if head.step:
            if revision := head.revision_of(pack):
                self.record_written(file, revision)
        elif file.resolve() != self.configured.resolve():
            self.record_written(file, Revision(0, pack))  # The first apply gives it that number.

    def reverted(self, file: Path, head: Decision, pack: str = "") -> Reverted | None:
        """Return what an apply of `file` would revert. `pack` is `file` if it is packed."""
        current = head.revision_of(head.pack)
        base = self.base(file, head)
        if not head.step or current is None or pack == head.pack:
            return None
        in_force = self._texts(head.pack)
        edit = self._texts(pack) or _read(file, in_force or {MAIN: ""})
        if in_force and not file.with_name(HOSTS_FILE).exists():
            edit = {**edit, HOSTS_FILE: in_force[HOSTS_FILE]}  # An apply keeps those hosts.
        is_configured = file.resolve() == self.configured.resolve()
        if base is None and is_configured:
            first = head.history[0]
            base = BaseRevision(0, first.pack if first.number == 0 else "")
        if base is None or base.pack == head.pack:
            return None
        before = self._texts(base.pack)
        if edit == in_force or (before and in_force and not reverts(before, in_force, edit)):
            return None
        if is_configured:
            return Reverted(current, refuse=True)
        # Files in one directory that are applied in turn are alternatives, not stale copies.
        own_origin = (self._paths.node, file.resolve().parent)
        others = [
            revision
            for revision in head.history
            if revision.number > base.number and not (revision.undone or revision.is_rollback)
            if (_origin(revision)[0], _origin(revision)[1].parent) != own_origin
            or _origin(revision)[1] == self.configured.resolve()
        ]
        return Reverted(others[-1] if others else current, bool(others) and pack != base.pack)

    def why_protected(self, file: Path, texts: Texts) -> str:
        """Return why one of a revision's `texts` must not be written to `file`, or ""."""
        file = file.resolve()
        config = self._config_file.resolve()
        if file == self.configured.resolve():
            return ""
        if not file.is_relative_to(config.parent) and not file.is_relative_to(self._paths.etc):
            return ""
        if file == config or file.name == "cluster.yaml":
            return "is the cluster's configuration"
        if file.suffix == ".key" or file.is_relative_to(self._paths.etc.resolve()):
            return "is reserved for keys"
        with suppress(OSError):
            settings = re.sub(r"(?m)(^|\s)#.*", "", config.read_text(errors="replace"))
            before = r"(?<![\w.-])" if file.suffix else "/"  # A bare word may be a segment.
            if re.search(rf"{before}{re.escape(file.name)}(?![\w.-])", settings):
                return f"is named in {config.name}"
        if file.name != HOSTS_FILE and not any(file.name in text for text in texts.values()):
            return "is not named by the policy"
        return ""

    def _unedited(self, head: Decision, wanted: Texts) -> Texts | None:
        """Return the digests of the configured files' base, or None if the files were edited."""
        if (base := self.base(self.configured, head)) is None:
            if not self.configured.exists():
                return {}
            # Files that equal only an undone revision are the operator's edit, which stays.
            packs = (
                revision.back if revision.undone else revision.pack
                for revision in reversed(head.history)
            )
            known = filter(None, map(self._texts, dict.fromkeys(packs)))
            same = (old for old in known if _read(self.configured, old) == old)
            return _digests(next(same, {})) or None
        in_history = any(base.pack in (revision.pack, revision.back) for revision in head.history)
        if not in_history and base.number >= head.history[0].number:
            return None  # Two gateways decided alone, and these files are all that is left.
        old = base.digests or _digests(self._texts(base.pack) or {})
        found = _digests(_read(self.configured, old))
        new = _digests(wanted)
        found.setdefault(MAIN, new[MAIN])
        # A file that is new already is left from an update that was interrupted.
        unedited = all(name in found and found[name] in (old[name], new.get(name)) for name in old)
        return old if old and unedited else None

    def _why_not_writable(self, head: Decision, name: str, wanted: Texts, old: Texts) -> str:
        """Return why hafwd must not replace or delete one of the policy's files, or ""."""
        directory = self.configured.parent.resolve()
        file = (directory / name if name else self.configured).resolve()
        if not file.is_relative_to(directory):
            return f"is outside of {directory}"
        if name == MAIN:
            return ""
        if name in wanted and (why := self.why_protected(file, wanted)):
            return why
        if name not in old and file.exists():
            text = _read(self.configured, {name: ""}).get(name)
            if text is None or all(texts.get(name) != text for texts in self._history(head)):
                return "exists and belongs to no revision"
        return ""

    def _history(self, head: Decision) -> Iterator[Texts]:
        """Yield the texts of each stored pack in the history, newest first."""
        packs = dict.fromkeys(revision.pack for revision in reversed(head.history))
        return filter(None, map(self._texts, packs))

    def _texts(self, pack: str) -> Texts | None:
        """Return the files in a stored pack by name, or None if the pack is not available."""
        with suppress(HafwError):
            return _compared_texts((pack and self._store.pack(pack)) or b"")
        return None

    def _bases(self) -> dict[str, BaseRevision]:
        """Return the stored base revision of each known policy file, by its path."""
        return self._store.read(BASES, dict[str, BaseRevision]) or {}

    def _record(self, file: Path, revision: Revision, *, written: bool = False) -> None:
        """Store `revision` as the base of a policy file, and forget the oldest working
        copies.
        """
        bases = self._bases()
        name = str(file.resolve())
        known = bases.get(name)
        same = known and (known.number, known.pack) == (revision.number, revision.pack)
        if known and same and (known.written or not written):
            return
        digests = _digests(self._texts(revision.pack) or {})
        bases[name] = BaseRevision(revision.number, revision.pack, digests, written)
        copies = sorted(
            set(bases) - {str(self.configured.resolve())}, key=lambda n: bases[n].number
        )
        for oldest in copies[:-BASES_MAX]:
            del bases[oldest]
        with suppress(StateError):  # The store keeps it in memory until the disk has room.
            self._store.write(BASES, encode_with_checksum(bases))


def by_name(unpacked: Texts) -> dict[str, str]:
    """Return the texts of a pack, with the policy file under `MAIN`."""
    (_, main), *named = unpacked.items()
    return {MAIN: main, **dict(named)}


def equals_pack(file: Path, pack: bytes) -> bool:
    """Return whether a policy file and the files that it names equal a valid pack."""
    texts = _compared_texts(pack)
    return _read(file, texts) == texts


def _compared_texts(pack: bytes) -> dict[str, str]:
    """Return the texts of a pack by name. A missing hosts.yaml counts as an empty one."""
    return {HOSTS_FILE: "", **by_name(unpack(pack))}


def reverts(base: Texts, in_force: Texts, edit: Texts) -> bool:
    """Return whether `edit` lacks any of the changes that lead from `base` to `in_force`."""
    for name in {*base, *in_force}:
        old, now, new = (texts.get(name, "") for texts in (base, in_force, edit))
        if now in (old, new) or is_pattern(name):
            continue
        to_base = _difference(now, old)
        to_edit = _difference(now, new)
        if (
            to_base is None
            or to_edit is None
            or to_base[0] & to_edit[0]
            or to_base[1] & to_edit[1]
        ):
            return True
    return False


def write_file(file: Path, text: str, policy: Path) -> None:
    """Replace `file` atomically, keeping its owner and mode. A new file gets those of the `policy`
    file. Other users lose access to a text with a URL, which may have a password. Raises OSError
    or StateError."""
    file = file.resolve()
    file.parent.mkdir(parents=True, exist_ok=True)
    before = next((path.stat() for path in (file, policy) if path.exists()), None)
    write_atomically(file, text.encode(), mode=0o600)
    if before is not None:
        with suppress(PermissionError):
            shutil.chown(file, before.st_uid, before.st_gid)
    mode = stat.S_IMODE(before.st_mode) if before else 0o600
    file.chmod(mode & 0o770 if _URL_KEY.search(text) else mode)
    fsync_directory(file.parent)


def _difference(first: str, second: str) -> tuple[set[int], set[str]] | None:
    """Return the positions of the lines that only `first` has, and the lines that only `second`
    has. Return None if they differ too much to tell."""
    a, b = ([line for line in text.splitlines() if line.strip()] for text in (first, second))
    start = 0
    shorter = min(len(a), len(b))
    while start < shorter and a[start] == b[start]:
        start += 1
    while min(len(a), len(b)) > start and a[-1] == b[-1]:
        del a[-1], b[-1]
    if min(len(a), len(b)) - start > DIFF_LINES_MAX:
        return None
    only_first: set[int] = set()
    only_second: set[str] = set()
    for tag, i, i_end, j, j_end in SequenceMatcher(None, a[start:], b[start:]).get_opcodes():
        if tag != "equal":
            only_first.update(range(start + i, start + i_end))
            only_second.update(b[start + j : start + j_end])
    return only_first, only_second


def _origin(revision: Revision) -> tuple[str, PurePath]:
    """Return the gateway and the file that a revision was applied from."""
    return revision.by.rpartition("@")[2], PurePath(revision.file)


def _read(file: Path, names: Texts) -> dict[str, str]:
    """Return those texts of the policy `file` that can be read."""
    found: dict[str, str] = {}
    with suppress(HafwError):
        sources = Sources(file)
        for name in names:
            with suppress(HafwError):
                if is_pattern(name):
                    sources.matching(name)
                if name == HOSTS_FILE:
                    found[name] = sources.hosts()
                else:
                    found[name] = sources.text(name or sources.policy)
    return found


def _digests(texts: Texts) -> dict[str, str]:
    """Return the digest of each text, by name."""
    return {name: content_hash(text.encode()) for name, text in texts.items()}
