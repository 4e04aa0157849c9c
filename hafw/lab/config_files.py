"""Produce a lab's cluster.yaml and policy files from the requested parameters."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

from pydantic import ValidationError
from ruamel.yaml import YAML

from hafw.config.model import ClusterConfig, LeaseConfig
from hafw.errors import ConfigError, ConfigProblem, RefusedError
from hafw.lab.files import LabState

FEATURES = frozenset({"sync", "segments", "gate"})
"""The protections that a lab can be built without, for drills that are meant to fail."""
GATEWAYS_MAX = 8
GROUPS_MAX = 8
SEGMENTS_MAX = 100
WITNESS_ID = 9


def default_config_file() -> Path:
    """Return the path of the default lab's cluster file: two gateways and a witness."""
    return Path(__file__).with_name("cluster.yaml")


def balanced_config_file(gateways: int) -> Path:
    """Return the path of the cluster file for a balanced lab of two or three gateways."""
    return Path(__file__).with_name(f"balanced-{gateways}.yaml")


def generated_lab_files(
    folder: Path, gateways: int, groups: int, segments: int = 2
) -> dict[Path, str]:
    """Return the paths and contents of the cluster.yaml and policy.yaml for `hafwctl lab draw`."""
    return {
        folder / "cluster.yaml": generate_cluster_yaml(gateways, groups, segments),
        folder / "policy.yaml": default_config_file().with_name("policy.yaml").read_text(),
    }


def generate_cluster_yaml(gateways: int, groups: int, segments: int = 2) -> str:
    """Return the text of a cluster.yaml for a lab of the given size.

    Gateway N has host number N in every network. The groups have the VIPs .254, .253 and so on,
    and the order of group N starts with gateway N. An even number of gateways gets a witness.
    Raises RefusedError if the size exceeds the address plan.
    """
    if not (2 <= gateways <= GATEWAYS_MAX and 1 <= groups <= GROUPS_MAX):
        raise RefusedError(
            f"a lab has 2 to {GATEWAYS_MAX} gateways and 1 to {GROUPS_MAX} groups, "
            f"not {gateways} and {groups}"
        )
    if not 2 <= segments <= SEGMENTS_MAX:
        raise RefusedError(f"a lab has 2 to {SEGMENTS_MAX} segments, not {segments}")
    networks = [("lan", "lan0", "192.0.2", "1"), ("wan", "wan0", "198.51.100", "2")]
    networks += [(f"v{n}", f"v{n}", f"198.18.{n}", f"{n}") for n in range(3, segments + 1)]
    names = [f"gw{number}" for number in range(1, gateways + 1)]
    witness = [] if gateways % 2 else ["wit"]
    lines = [
        f"# A lab of {gateways} gateways and {groups} group{'s' if groups > 1 else ''}: "
        "hafwctl lab draw",
        "name: lab",
        "nodes:",
    ]
    for number, name in enumerate(names, 1):
        lines += [f"  {name}:", f"    id: {number}", "    segments:"]
        for segment, device, v4, v6 in networks:
            addresses = f'[{v4}.{number}/24, "2001:db8:{v6}::{number}/64"]'
            lines.append(f"      {segment}: {{device: {device}, addresses: {addresses}}}")
        lines += _links(number)
    for name in witness:
        lines += [f"  {name}:", f"    id: {WITNESS_ID}", "    role: witness", *_links(WITNESS_ID)]
    lines.append("groups:")
    for number in range(1, groups + 1):
        start = (number - 1) % gateways
        order = ", ".join(names[start:] + names[:start])
        last = 255 - number
        lines += [
            f"  {'main' if number == 1 else f'group{number}'}:",
            f"    index: {number}",
            f"    vrid: {number}",
            f"    order: [{order}]",
            "    vips:",
            *(
                f'      {segment}: [{v4}.{last}, "2001:db8:{v6}::{last:x}"]'
                for segment, _, v4, v6 in networks
            ),
        ]
    return "\n".join(lines) + "\n"


def _links(number: int) -> list[str]:
    """Return the YAML lines that define the two sync links of the node with this id."""
    return [
        "    links:",
        f"      sync0: {{device: sync0, address: 203.0.113.{number}/25}}",
        f"      sync1: {{device: sync1, address: 203.0.113.{128 + number}/25}}",
    ]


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
    from hafw.policy.reader import pack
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
