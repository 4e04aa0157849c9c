"""Produce a lab's cluster.yaml and policy files from the requested parameters."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

from pydantic import ValidationError
from ruamel.yaml import YAML

from hafw.config.model import ClusterConfig, LeaseConfig
from hafw.errors import ConfigError, ConfigProblem
from hafw.lab.draw import draw
from hafw.lab.files import LabState

FEATURES = frozenset({"sync", "segments", "gate"})
"""The protections that a lab can be built without, for drills that are meant to fail."""


def default_config_file() -> Path:
    """Return the path of the default lab's cluster file: two gateways and a witness."""
    return Path(__file__).with_name("cluster.yaml")


def balanced_config_file(gateways: int) -> Path:
    """Return the path of the cluster file for a balanced lab of two or three gateways."""
    return Path(__file__).with_name(f"balanced-{gateways}.yaml")


def drawn_files(folder: Path, gateways: int, groups: int, segments: int = 2) -> dict[Path, str]:
    """Return the paths and contents of the cluster.yaml and policy.yaml for `hafwctl lab draw`."""
    return {
        folder / "cluster.yaml": draw(gateways, groups, segments),
        folder / "policy.yaml": default_config_file().with_name("policy.yaml").read_text(),
    }


def describe(state: LabState) -> str:
    """Describe a lab's parameters in one line, for error messages."""
    words = ["bare" if state.bare else "with daemons"]
    if state.heartbeat_ms is not None or state.lease_ms is not None:
        heartbeat, lease = state.heartbeat_ms or "default", state.lease_ms or "default"
        words.append(f"heartbeat {heartbeat} / lease {lease} ms")
    words += [f"without {feature}" for feature in state.without]
    return f"{', '.join(words)}, from {state.source}"


def render_config(source: Path, config: ClusterConfig, wanted: LabState) -> str:
    """Return the source cluster.yaml with the requested overrides applied and comments kept."""
    lease = {
        key: value
        for key, value in (("heartbeat_ms", wanted.heartbeat_ms), ("lease_ms", wanted.lease_ms))
        if value is not None
    }
    try:
        LeaseConfig.model_validate({**config.lease.model_dump(), **lease})
    except ValidationError as error:
        raise ConfigError(
            str(source),
            [
                ConfigProblem("lease", "as overridden: " + e["msg"].removeprefix("Value error, "))
                for e in error.errors()
            ],
        ) from None
    yaml = _yaml()
    document = yaml.load(source.read_text())
    for section, values in (
        ("lease", lease),
        ("sync", {"enabled": False} if "sync" in wanted.without else {}),
        ("sync", {"segments": []} if "segments" in wanted.without else {}),
    ):
        if values:
            document.setdefault(section, {}).update(values)
    document["policy"] = "policy.yaml"
    return _text(yaml, document)


def with_upstream(text: str, group: str, segment: str, address: str) -> str:
    """Return the cluster.yaml text with an upstream check added to a group's segment."""
    yaml = _yaml()
    document = yaml.load(text)
    document["groups"][group]["upstream"] = {segment: {"address": address}}
    return _text(yaml, document)


def _yaml() -> YAML:
    """Return a YAML parser that preserves comments and quotes."""
    yaml = YAML(typ="rt")
    yaml.preserve_quotes = True
    yaml.width = 200
    return yaml


def _text(yaml: YAML, document: Any) -> str:
    """Serialize a YAML document to a string."""
    text = io.StringIO()
    yaml.dump(document, text)
    return text.getvalue()


def _named_files(policy: Path) -> dict[str, str]:
    """Return the contents of the files that a policy refers to within its own directory."""
    from hafw.policy.load import pack
    from hafw.policy.sources import unpack

    try:
        _, *named = unpack(pack(policy)).items()
    except ConfigError:
        return {}  # The nodes will report the error.
    return {
        name: text
        for name, text in named
        if {"/", "//", ".."}.isdisjoint(Path(name).parts) and (policy.parent / name).is_file()
    }


def read_policy(source: Path, config: ClusterConfig) -> dict[str, str]:
    """Return the cluster's policy and the local files it refers to, by their names in the lab.

    Raises ConfigError if the policy cannot be read.
    """
    file = source.parent / config.policy
    try:
        return _named_files(file) | {"policy.yaml": file.read_text()}
    except OSError as error:
        raise ConfigError(
            str(source),
            [
                ConfigProblem(
                    "policy", f"cannot read {file}: {error.strerror}", value=config.policy
                )
            ],
        ) from None
