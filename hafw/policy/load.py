"""Read policy.yaml: a `Policy`, or a `ConfigError` that names everything wrong in it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from hafw.config.document import (
    Document,
    in_file_order,
    locate,
    parse_document,
    validate,
)
from hafw.config.model import ClusterConfig
from hafw.errors import ConfigError, ConfigProblem
from hafw.policy.checks.coverage import disagreements
from hafw.policy.file.addresses import AddressList
from hafw.policy.file.list_files import read_list
from hafw.policy.file.model import Classifier, Policy
from hafw.policy.file.nft_text import NftText
from hafw.policy.sources import Sources

CODE_BYTES_MAX = 1 << 20
DOUBTS_SHOWN_MAX = 3
"""Warnings about lines of one list file; they must leave room for the other warnings."""


def policy_file(config_file: Path, cluster: ClusterConfig) -> Path:
    """The policy that a cluster.yaml names: relative to it."""
    return config_file.parent / cluster.policy


def load_policy(file: Path, cluster: ClusterConfig | None = None) -> Policy:
    """With a cluster, what the policy says of segments and VIPs is checked too. Raises
    ConfigError."""
    return read_policy(file, cluster)[1]


def read_policy(
    file: Path, cluster: ClusterConfig | None = None, sources: Sources | None = None
) -> tuple[Document, Policy]:
    """The document knows the lines. `file` may be a pack."""
    sources = sources or Sources(file)
    document = parse_document(sources.shown(sources.policy), sources.text(sources.policy))
    return document, validate_policy(document, cluster, sources)


def _list_files(document: Document) -> dict[str, str]:
    """The files that the document names, by list."""
    named = document.value.get("addresses")
    return {
        name: value["file"]
        for name, value in (named.items() if isinstance(named, dict) else ())
        if isinstance(value, dict) and isinstance(value.get("file"), str)
    }


def _read_list(sources: Sources, file: str, *, live: bool) -> AddressList:
    read, shown = read_list(sources.text(file, fallback="latin-1")), sources.shown(file)
    if read.problems:
        problems = [ConfigProblem("", why, line, entry) for line, entry, why in read.problems]
        raise ConfigError(shown, problems)
    warnings = [
        f"{shown}:{line}: only the first address is read of `{entry}`, which {why}"
        for line, entry, why in read.doubts[:DOUBTS_SHOWN_MAX]
    ]
    if len(read.doubts) > DOUBTS_SHOWN_MAX:
        warnings.append(f"{shown} has more such lines")
    if not read.addresses.count:
        warnings.append(f"{shown} has no entries: did a download fail?")
    return replace(read.addresses, live=live, file=shown, warnings=tuple(warnings))


def _read_code(sources: Sources, classifier: Classifier) -> Classifier:
    """It is compiled, and not run: this process may be root's."""
    file, code = sources.shown(classifier.file), sources.text(classifier.file, CODE_BYTES_MAX)
    try:
        names = compile(code, file, "exec", dont_inherit=True).co_names
    except (SyntaxError, ValueError, RecursionError, MemoryError) as error:
        words, line = getattr(error, "msg", error), getattr(error, "lineno", None)
        raise ConfigError(file, [ConfigProblem("", f"is no Python: {words}", line)]) from None
    if classifier.function not in names:
        raise ConfigError(file, [ConfigProblem("", f"has no function {classifier.function}")])
    return classifier.with_code(code)


def validate_policy(
    document: Document, cluster: ClusterConfig | None = None, sources: Sources | None = None
) -> Policy:
    """Reads the files that the document names, too."""
    if files := _list_files(document):
        # The model sees empty lists there: it asks for names alone, and files are long.
        lists = dict(document.value["addresses"])
        for name in files:
            lists[name] = {key: value for key, value in lists[name].items() if key != "file"} or []
        document = replace(document, value={**document.value, "addresses": lists})
    policy = validate(document, Policy)
    sources = sources or Sources(Path(document.file))
    if policy.nft:
        lines = tuple(line for name in policy.nft for line in sources.nft_lines(name))
        policy = policy.with_nft_text(NftText(lines))
    if policy.classifiers:
        coded = {name: _read_code(sources, each) for name, each in policy.classifiers.items()}
        policy = policy.model_copy(update={"classifiers": coded})
    if files:
        read = {
            name: _read_list(sources, file, live=name in policy.live_lists)
            for name, file in files.items()
        }
        policy = policy.model_copy(update={"addresses": policy.addresses | read})
    if cluster is not None and (found := disagreements(policy, cluster)):
        from hafw.config.problems import relation_problems

        problems = [
            locate(document, path, message, hint)
            for path, message, hint in relation_problems("\n".join(found), (), Policy)
        ]
        raise ConfigError(document.file, in_file_order(problems))
    return policy
