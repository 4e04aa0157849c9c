"""Read policy.yaml: a `Policy`, or a `ConfigError` that names everything wrong in it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from hafw.config.document import (
    Document,
    in_file_order,
    locate,
    read_document,
    validate,
)
from hafw.config.model import ClusterConfig
from hafw.config.text_file import read_text
from hafw.errors import ConfigError, ConfigProblem
from hafw.policy.checks.coverage import disagreements
from hafw.policy.file.addresses import AddressList, read_lines
from hafw.policy.file.model import Classifier, Policy

CODE_BYTES_MAX = 1 << 20


def policy_file(config_file: Path, cluster: ClusterConfig) -> Path:
    """The policy that a cluster.yaml names: relative to it."""
    return config_file.parent / cluster.policy


def load_policy(file: Path, cluster: ClusterConfig | None = None) -> Policy:
    """With a cluster, what the policy says of segments and VIPs is checked too. Raises
    ConfigError."""
    return validate_policy(read_document(file), cluster)


def _list_files(document: Document) -> dict[str, str]:
    """The files that the document names, by list."""
    named = document.value.get("addresses")
    return {
        name: value["file"]
        for name, value in (named.items() if isinstance(named, dict) else ())
        if isinstance(value, dict) and value.keys() == {"file"} and isinstance(value["file"], str)
    }


def _read_list(file: Path) -> AddressList:
    made, found = read_lines(read_text(file))
    if found:
        problems = [ConfigProblem("", text, line, entry) for line, entry, text in found]
        raise ConfigError(str(file), problems)
    return made


def _read_code(folder: Path, classifier: Classifier) -> Classifier:
    """It is compiled, and not run: this process may be root's."""
    file = folder / classifier.file
    code = read_text(file, bytes_max=CODE_BYTES_MAX)
    try:
        names = compile(code, file, "exec", dont_inherit=True).co_names
    except (SyntaxError, ValueError, RecursionError, MemoryError) as error:
        words, line = getattr(error, "msg", error), getattr(error, "lineno", None)
        raise ConfigError(str(file), [ConfigProblem("", f"is no Python: {words}", line)]) from None
    if classifier.function not in names:
        raise ConfigError(str(file), [ConfigProblem("", f"has no function {classifier.function}")])
    return classifier.with_code(code)


def validate_policy(document: Document, cluster: ClusterConfig | None = None) -> Policy:
    """Reads the address files and classifiers that the document names, too."""
    if files := _list_files(document):
        # The model sees empty lists there: it asks for names alone, and files are long.
        lists = document.value["addresses"] | {name: [] for name in files}
        document = replace(document, value={**document.value, "addresses": lists})
    policy = validate(document, Policy)
    folder = Path(document.file).parent
    if policy.classifiers:
        coded = {name: _read_code(folder, each) for name, each in policy.classifiers.items()}
        policy = policy.model_copy(update={"classifiers": coded})
    if files:
        read = {name: _read_list(folder / file) for name, file in files.items()}
        policy = policy.model_copy(update={"addresses": policy.addresses | read})
    if cluster is not None and (found := disagreements(policy, cluster)):
        from hafw.config.problems import relation_problems

        problems = [
            locate(document, path, message, hint)
            for path, message, hint in relation_problems("\n".join(found), (), Policy)
        ]
        raise ConfigError(document.file, in_file_order(problems))
    return policy
