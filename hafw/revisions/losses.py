"""Find what a new revision takes away, perhaps by accident: whole lists, or a colleague's lines.

Each function returns *risks*: sentences to which the operator must agree (ADR 0003). Pure.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial

from hafw.base.errors import ConfigError, HafwError
from hafw.config.document import parse_installed
from hafw.features.services.bundle import ServiceBundle, decode_bundle
from hafw.ledger.decisions import Decision, Revision
from hafw.policy.schema.list_files import read_entries
from hafw.policy.sources import is_pattern, unpack
from hafw.revisions.policy_files import MAIN, Texts, by_name, reverts
from hafw.revisions.site_secrets import PLACEHOLDER, has_secret

_LINE = re.compile(r"[^\r\n]+")
_SETTING = re.compile(r"(?:^|[\r\n])[ \t\ufeff]*+[^\s#\0]")
"""The beginning of a line that is neither blank nor a comment."""
_NFT_COMMENT = re.compile(r"#.*")
_NFT_SET = re.compile(r"\b(?:set|map)\s+([\w.-]+)\s*\{([^{}]*)(\{\s*[^\s}])?")
_NFT_ELEMENTS = re.compile(r"\b(?:element(?:\s+\w+){1,2}|define)\s+([\w.-]+)[\s=]*\{\s*([^\s}])?")
_ASK = "did an export or a download fail?"


# ---- lists that have become empty --------------------------------------------------------------


def emptied_lists(old_pack: bytes, new_pack: bytes) -> list[str]:
    """Return a risk for each list, nft set or file of a policy that has lost all its entries."""
    if not old_pack or old_pack == new_pack:
        return []
    try:
        old = by_name(unpack(old_pack))
        new = by_name(unpack(new_pack))
        lists = _declared_lists(new)
        emptied = [*_emptied_address_lists(old, new, lists), *_emptied_nft_sets(old, new)]
    except ConfigError:
        return []  # The test of the new policy reports it, and a damaged one has no entries.
    list_files = set(map(_file_of, lists.values()))
    for name in new.keys() - {MAIN, *list_files}:
        if _SETTING.search(new[name]) or not _SETTING.search(old.get(name, "")):
            continue
        emptied.append(f"{name} matches no file" if is_pattern(name) else f"{name} is empty")
    return [f"{text}: {_ASK}" for text in sorted(set(emptied))]


def emptied_files(old: Mapping[str, bytes], new: Mapping[str, bytes]) -> list[str]:
    """Return a risk for each file of a service that has only comments left, or nothing."""
    return [
        f"{path} is empty: {_ASK}"
        for path, content in new.items()
        if _has_settings(old.get(path, b"")) and not _has_settings(content)
    ]


def deleted_secrets(old: ServiceBundle, new: ServiceBundle) -> list[str]:
    """Return a risk for each file with a secret that a site directory lacks.

    It may only have been kept out of the repository.
    """
    deleted = [path for path, file in new.files.items() if file is None]
    return [
        f"this deletes {path}, which has a secret. To keep it, write {PLACEHOLDER.decode()} into "
        f"services{path}"
        for path in deleted
        if (file := old.files.get(path)) and has_secret(file)
    ]


def _has_settings(content: bytes) -> bool:
    """Return True if a file has a line that is neither blank nor a comment."""
    return _SETTING.search(content.decode(errors="replace")) is not None


def _declared_lists(texts: Texts) -> dict[str, object]:
    """Return the values under a policy's key `addresses`. Raises ConfigError."""
    if "addresses" not in texts[MAIN]:
        return {}
    lists = parse_installed("policy.yaml", texts[MAIN]).value.get("addresses")
    return lists if isinstance(lists, dict) else {}


def _file_of(declared: object) -> str:
    """Return the name of the file from which a declared list is read, or ""."""
    return str(declared.get("file", "")) if isinstance(declared, dict) else ""


def _emptied_address_lists(old: Texts, new: Texts, lists: dict[str, object]) -> Iterator[str]:
    """Yield a text for each empty list that had entries, under its name or in its file."""
    former_lists = cache(partial(_declared_lists, old))
    for name, declared in lists.items():
        file = _file_of(declared)
        if _has_entries(new.get(file, "")) if file else declared != []:
            continue
        former = former_lists().get(name)
        if isinstance(former, dict):
            had_entries = bool(_file_of(former)) and _has_entries(old.get(_file_of(former), ""))
            had_entries |= bool(former.keys() & {"url", "hosts"})
        else:
            had_entries = bool(former)
        if had_entries or (file and _has_entries(old.get(file, ""))):
            yield f"{file}, the file of list {name}, is empty" if file else f"list {name} is empty"


def _has_entries(text: str) -> bool:
    """Return True if a list file has an address. This stops at the first one."""
    return any(read_entries([line[0]]).addresses.count for line in _LINE.finditer(text))


def _emptied_nft_sets(old: Texts, new: Texts) -> Iterator[str]:
    """Yield a text for each set in nft syntax that is still declared, but has no elements now."""
    if {**old, MAIN: ""} == {**new, MAIN: ""}:
        return
    before = _nft_sets(old)
    for name, has_elements in _nft_sets(new).items():
        if before.get(name) and not has_elements:
            yield f"the nft set {name} is empty"


def _nft_sets(texts: Texts) -> dict[str, bool]:
    """Return whether each set, map and list variable in a policy's files has elements."""
    filled: dict[str, bool] = {}
    for name, text in texts.items():
        if name == MAIN or "{" not in text:
            continue
        code = _NFT_COMMENT.sub("", text)
        for set_name, keys, first in _NFT_SET.findall(code):
            filled[set_name] = filled.get(set_name, False) or bool(first) or "$" in keys
        for set_name, first in _NFT_ELEMENTS.findall(code):
            filled[set_name] = filled.get(set_name, False) or bool(first)
    return filled


# ---- a colleague's lines -----------------------------------------------------------------------


def lost_lines(
    stored: Callable[[str], bytes | None],
    head: Decision,
    author: str,
    *,
    cluster: str,
    pack: str,
    services: str,
    is_copy: bool,
) -> list[str]:
    """Return a risk for each file of a new revision that undoes somebody else's change.

    The files are given by the names under which `stored` has them. An old copy that is saved over
    a file looks like any other edit, so only the lines can tell. The author's own commands, such
    as `vpn add`, count as somebody else's if the files are a copy, which those do not update.
    """

    def is_foreign(revision: Revision) -> bool:
        return revision.by != author or (is_copy and not revision.file)

    lasting = [revision for revision in reversed(head.history) if not revision.undone]
    parts = (
        (_cluster_texts, cluster, [(r, r.cluster_back, r.cluster) for r in lasting]),
        (_policy_texts, pack, [(r, r.back, r.pack) for r in lasting]),
        (_service_texts, services, [(r, r.services_back, r.services) for r in lasting]),
    )
    risks = []
    for read, wanted, steps in parts:
        changes = [(revision, old, new) for revision, old, new in steps if old not in ("", new)]
        if not changes or wanted in ("", changes[0][2]):
            continue
        texts = cache(partial(_read_texts, stored, read))
        for name, text in texts(changes[0][2]).items():
            edit = texts(wanted).get(name, "")
            if edit == text or is_pattern(name):
                continue
            versions = ((r, texts(old), texts(new)) for r, old, new in changes)
            if undone := _undone_change(name, versions, is_foreign, text, edit):
                what = f"revision {undone.number} by {undone.by}"
                risks.append(f"{name or 'the policy'} modifies or reverts changes of {what}")
    return risks


def _undone_change(
    name: str, changes: Iterator[tuple[Revision, Texts, Texts]],
    is_foreign: Callable[[Revision], bool], in_force: str, edit: str,
) -> Revision | None:  # fmt: skip
    """Return the revision of another author whose change to a file an edit lacks.

    `changes` has the newest first. An edit that keeps a change is younger than all before it.
    """
    is_newest = True
    for revision, before, after in changes:
        old = before.get(name, "")
        new = after.get(name, "")
        if not (before and after):
            return None  # The files are not stored here.
        if old == new:
            continue
        if is_newest:
            is_lacking = reverts({MAIN: old}, {MAIN: in_force}, {MAIN: edit})
        else:
            is_lacking = _lacks_lines(old, new, in_force, edit)
        if revision.is_rollback or not is_lacking:
            return None
        if is_foreign(revision):
            return revision
        is_newest = False
    return None


def _lacks_lines(old: str, new: str, in_force: str, edit: str) -> bool:
    """Return True if an edit removes a line that a change has added, or restores a removed one."""
    before, after, current, edited = (
        Counter(filter(None, map(str.strip, text.splitlines())))
        for text in (old, new, in_force, edit)
    )
    removed = (after - before) & (current - edited) & (after - edited)
    restored = (before - after) & (edited - current) & (edited - after)
    return bool(removed or restored)


def _read_texts(
    stored: Callable[[str], bytes | None], read: Callable[[bytes], Texts], name: str
) -> Texts:
    """Return the texts in a stored file, or none if it is missing or damaged."""
    with suppress(HafwError):
        if content := stored(name):
            return read(content)
    return {}


def _cluster_texts(content: bytes) -> Texts:
    """Return a cluster.yaml by its file name."""
    return {"cluster.yaml": content.decode()}


def _policy_texts(pack: bytes) -> Texts:
    """Return the files of a policy. Raises ConfigError."""
    return by_name(unpack(pack))


def _service_texts(bundle: bytes) -> Texts:
    """Return the services' files by their paths. Raises StateError."""
    files = decode_bundle(bundle).files
    return {path: file.content.decode("latin-1") if file else "" for path, file in files.items()}


def skipped_revisions(history: Sequence[Revision], number: int | None, user: str) -> list[str]:
    """Return a risk for each revision of another user that a rollback undoes.

    `number` is the rollback's target, or None for the revision before the last one.
    """
    lasting = [revision for revision in history if not revision.undone]
    later = lasting[-1:] if number is None else [r for r in lasting if r.number > number]
    return [
        f"this undoes revision {revision.number} by {revision.by}"
        for revision in later
        if "@" in revision.by and revision.by.rpartition("@")[0] != user
    ]
