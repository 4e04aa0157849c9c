"""What a lab is to be: parameters into a `LabState`, a cluster.yaml and a policy. No kernel."""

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
"""What a lab can be built without, for drills that must fail."""


def default_config_file() -> Path:
    """The lab's usual cluster: two gateways and a witness."""
    return Path(__file__).with_name("cluster.yaml")


def balanced_config_file(gateways: int) -> Path:
    """A cluster of two or three gateways that share the flows of its group."""
    return Path(__file__).with_name(f"balanced-{gateways}.yaml")


def drawn_files(folder: Path, gateways: int, groups: int, segments: int = 2) -> dict[Path, str]:
    """What `hafwctl lab draw` writes: a larger cluster, and the policy of the lab's own."""
    return {
        folder / "cluster.yaml": draw(gateways, groups, segments),
        folder / "policy.yaml": default_config_file().with_name("policy.yaml").read_text(),
    }


def describe(state: LabState) -> str:
    """In words, for messages."""
    words = ["bare" if state.bare else "with daemons"]
    if state.heartbeat_ms is not None or state.lease_ms is not None:
        heartbeat, lease = state.heartbeat_ms or "default", state.lease_ms or "default"
        words.append(f"heartbeat {heartbeat} / lease {lease} ms")
    words += [f"without {feature}" for feature in state.without]
    return f"{', '.join(words)}, from {state.source}"


def render_config(source: Path, config: ClusterConfig, wanted: LabState) -> str:
    """The lab's cluster.yaml: the source with what was asked for, comments kept."""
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
    """A cluster.yaml whose group has an upstream check of a segment, with the default times."""
    yaml = _yaml()
    document = yaml.load(text)
    document["groups"][group]["upstream"] = {segment: {"address": address}}
    return _text(yaml, document)


def _yaml() -> YAML:
    yaml = YAML(typ="rt")
    yaml.preserve_quotes = True
    yaml.width = 200
    return yaml


def _text(yaml: YAML, document: Any) -> str:
    text = io.StringIO()
    yaml.dump(document, text)
    return text.getvalue()


def _named_files(policy: Path) -> dict[str, str]:
    from hafw.policy.load import pack
    from hafw.policy.sources import unpack

    try:
        _, *named = unpack(pack(policy)).items()
    except ConfigError:
        return {}  # The nodes say what is wrong with it.
    return {
        name: text
        for name, text in named
        if {"/", "//", ".."}.isdisjoint(Path(name).parts) and (policy.parent / name).is_file()
    }


def read_policy(source: Path, config: ClusterConfig) -> dict[str, str]:
    """The policy beside a cluster file, and the files that it names in and below its folder, by
    their names in the lab. Raises ConfigError."""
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
