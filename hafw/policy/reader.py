"""Read and validate policy.yaml with the files that it names, or pack them into one file."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import Any

from hafw.base.errors import ConfigError, ConfigProblem
from hafw.config.document import (
    Document,
    in_file_order,
    locate,
    parse_document,
    validate,
)
from hafw.config.model import ClusterConfig
from hafw.policy.compiler.nat_coverage import cluster_conflicts
from hafw.policy.hosts.document import HostsDocument, parse_hosts
from hafw.policy.hosts.names import with_names_resolved
from hafw.policy.schema.addresses import AddressList, union_of
from hafw.policy.schema.list_files import read_list
from hafw.policy.schema.model import Classifier, Policy
from hafw.policy.schema.nat import Nat
from hafw.policy.schema.nft_text import NftText
from hafw.policy.schema.places import segment_names
from hafw.policy.sources import HOSTS_FILE, Sources

_SECTIONS = (
    "services", "addresses", "rules", "notrack", "nat", "uplinks", "marks", "helpers",
    "classifiers", "tests",
)  # fmt: skip
CODE_BYTES_MAX = 1 << 20
DOUBTS_SHOWN_MAX = 3
"""Maximum number of warnings about lines of one list file, to leave room for other warnings."""


def policy_file(config_file: Path, cluster: ClusterConfig) -> Path:
    """Return the path of the policy that a cluster.yaml names, relative to that file."""
    return config_file.parent / cluster.policy


def load_policy(file: Path, cluster: ClusterConfig | None = None) -> Policy:
    """Read and validate a policy file. Raises ConfigError listing every problem.

    With `cluster`, the policy's segments and VIPs are checked against it too.
    """
    return read_policy(file, cluster)[1]


def read_policy(
    file: Path, cluster: ClusterConfig | None = None, sources: Sources | None = None
) -> tuple[Document, Policy]:
    """Read and validate a policy file or pack; return the policy with its parsed YAML document.

    The document has the line numbers. Raises ConfigError.
    """
    sources = sources or Sources(file)
    document = parse_document(sources.shown(sources.policy), sources.text(sources.policy))
    document.is_installed = sources.is_installed
    return document, validate_policy(document, cluster, sources)


def _list_files(document: Document) -> dict[str, str]:
    """Return the file name of each address list that the policy reads from a file."""
    named = document.value.get("addresses")
    return {
        name: value["file"]
        for name, value in (named.items() if isinstance(named, dict) else ())
        if isinstance(value, dict) and isinstance(value.get("file"), str)
    }


def _read_list(sources: Sources, file: str, declared: AddressList) -> AddressList:
    """Read an address list file, attaching warnings about doubtful lines. Raises ConfigError."""
    read = read_list(sources.text(file))
    shown = sources.shown(file)
    if read.problems:
        problems = [ConfigProblem("", why, line, entry) for line, entry, why in read.problems]
        raise ConfigError(shown, problems)
    doubts = [
        (entry, f"{shown}:{line}: only a part is read of `{entry}`, which {why}")
        for line, entry, why in read.doubts[:DOUBTS_SHOWN_MAX]
    ]
    warnings = []
    if len(read.doubts) > DOUBTS_SHOWN_MAX:
        doubts.append((str(len(read.doubts)), f"{shown} has more such lines"))
    if not read.addresses.count:
        warnings.append(f"{shown} has no entries: did a download fail?")
    both = union_of([read.addresses, declared]) if declared.count else read.addresses
    return replace(
        declared,
        ipv4=both.ipv4,
        ipv6=both.ipv6,
        macs=both.macs,
        file=shown,
        warnings=tuple(warnings),
        doubts=tuple(doubts),
    )


def _read_hosts(sources: Sources) -> HostsDocument:
    """Read the hosts.yaml beside a policy, if there is one. Raises ConfigError."""
    try:
        return parse_hosts(sources.hosts())
    except ConfigError as error:
        raise ConfigError(sources.shown(HOSTS_FILE), error.problems) from None


def _read_code(sources: Sources, classifier: Classifier) -> Classifier:
    """Return the classifier with its source code, after checking its syntax and function name.

    The code is not run, because this process may be root. Raises ConfigError.
    """
    file = sources.shown(classifier.file)
    code = sources.text(classifier.file, CODE_BYTES_MAX, "strict")
    try:
        names = compile(code, file, "exec", dont_inherit=True).co_names
    except (SyntaxError, ValueError, RecursionError, MemoryError) as error:
        words = getattr(error, "msg", error)
        line = getattr(error, "lineno", None)
        raise ConfigError(
            file, [ConfigProblem("", f"is not valid Python: {words}", line)]
        ) from None
    if classifier.function not in names:
        raise ConfigError(file, [ConfigProblem("", f"has no function {classifier.function}")])
    return classifier.with_code(code)


def _without_empty_sections(value: dict[str, Any], sections: Collection[str]) -> dict[str, Any]:
    """Return a mapping without the sections whose last entry is removed or commented out."""
    kept = {key: part for key, part in value.items() if part is not None or key not in sections}
    if isinstance(nat := kept.get("nat"), dict):
        kept["nat"] = _without_empty_sections(nat, Nat.model_fields)
    return kept


def validate_policy(
    document: Document, cluster: ClusterConfig | None = None, sources: Sources | None = None
) -> Policy:
    """Validate a parsed policy document, and read the list, nft and classifier files that it
    names.

    Raises ConfigError.
    """
    document = replace(document, value=_without_empty_sections(document.value, _SECTIONS))
    has_directory = sources is not None or Path(document.file).is_file()
    sources = sources or Sources(Path(document.file))
    if has_directory:
        document, warnings = with_names_resolved(document, _read_hosts(sources), cluster)
        document.warnings += warnings
    if files := _list_files(document):
        # Validate with empty lists in their place: the model needs only the names, and files are
        # long.
        lists = dict(document.value["addresses"])
        for name in files:
            lists[name] = {key: value for key, value in lists[name].items() if key != "file"} or []
        document = replace(document, value={**document.value, "addresses": lists})
    places = [*segment_names(cluster), *cluster.devices] if cluster else []
    policy = validate(document, Policy).with_zones_in_on(places)
    if policy.nft:
        lines = tuple(line for name in policy.nft for line in sources.nft_lines(name))
        policy = policy.with_nft_text(NftText(lines))
    if policy.classifiers:
        coded = {
            name: _read_code(sources, classifier)
            for name, classifier in policy.classifiers.items()
        }
        policy = policy.model_copy(update={"classifiers": coded})
    if files:
        read = {
            name: _read_list(sources, file, policy.addresses[name]) for name, file in files.items()
        }
        policy = policy.model_copy(update={"addresses": policy.addresses | read})
    if cluster is not None and (found := cluster_conflicts(policy, cluster)):
        from hafw.config.problems import constraint_problems

        problems = [
            locate(document, path, message, hint)
            for path, message, hint in constraint_problems(found, (), Policy)
        ]
        raise ConfigError(document.file, in_file_order(problems))
    return policy


def pack(file: Path, *, is_installed: bool = False, hosts: str = "") -> bytes:
    """Return a policy and all files that it names as one compressed pack. Raises ConfigError.

    The rules are not validated, because they name no files. `hosts` is the hosts.yaml in force,
    which stays if the policy has none beside it.
    """
    sources = Sources(file)
    sources.hosts(in_force=hosts)
    document = parse_document(sources.shown(sources.policy), sources.text(sources.policy))
    document.is_installed = is_installed or sources.is_installed
    document.value.pop("rules", None)
    validate_policy(document, None, sources)
    return sources.packed()
