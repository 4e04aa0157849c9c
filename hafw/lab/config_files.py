"""Produce a lab's cluster.yaml and policy files from the requested parameters."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

from pydantic import ValidationError
from ruamel.yaml import YAML

from hafw.base.errors import ConfigError, ConfigProblem, RefusedError
from hafw.config.model import ClusterConfig
from hafw.config.sections import LeaseConfig
from hafw.lab import bgp
from hafw.lab.files import STATIC_ROUTING, LabState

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


def routed_config_file() -> Path:
    """Return the path of the routed lab's cluster file: two gateways and a witness."""
    return Path(__file__).with_name("routed.yaml")


def routed_lab_files(folder: Path, gateways: int, *, shards: bool = False) -> dict[Path, str]:
    """Return the paths and contents of the cluster.yaml and policy.yaml of a routed lab."""
    policy = default_config_file().with_name("policy.yaml").read_text()
    return {
        folder / "cluster.yaml": routed_cluster_yaml(gateways, shards=shards),
        folder / "policy.yaml": _with_port_forwards(policy, gateways) if shards else policy,
    }


def routed_cluster_yaml(gateways: int, *, shards: bool = False) -> str:
    """Return the text of a cluster.yaml in which each node has subnets of its own.

    With `shards` there is a group for each gateway, whose second candidate is the next gateway.
    Raises RefusedError if the size exceeds the address plan.
    """
    if not 2 <= gateways <= GATEWAYS_MAX:
        raise RefusedError(f"a lab has 2 to {GATEWAYS_MAX} gateways, not {gateways}")
    names = [f"gw{number}" for number in range(1, gateways + 1)]
    groups = ["main", *(f"group{number}" for number in range(2, gateways + 1) if shards)]
    lines = [f"# A lab of {gateways} gateways between routers.", "name: lab", "nodes:"]
    for number, name in enumerate(names, 1):
        lines += [f"  {name}:", *routed_gateway_lines(number)]
    if gateways % 2 == 0:
        lines += ["  wit:", f"    id: {WITNESS_ID}", "    role: witness"]
        lines += _routed_links(WITNESS_ID)
    inside = '[192.0.2.0/24, "2001:db8:1::/64"]'
    lines += ["routed:", "  segments:", f"    lan: {{networks: {inside}}}", "    wan: {}"]
    lines.append("  links: [sync0, sync1]")
    if shards:
        lines += ["shards:", f"  groups: [{', '.join(groups)}]", f"  inside: {inside}"]
    lines.append("groups:")
    for number, name in enumerate(groups, 1):
        order = [names[number - 1], names[number % gateways]] if shards else names
        lines += [f"  {name}:", f"    index: {number}", f"    order: [{', '.join(order)}]"]
        if shards:
            # The probes of drills expect the client's first address behind the first NAT address.
            hosts = [19 + number, 10] if number == 1 else [19 + number]
            listed = ", ".join(f'192.0.2.{host}, "2001:db8:1::{host}"' for host in hosts)
            lines.append(f"    networks: [{listed}]")
        lines += ["    vips:", "      lan: []", f"      wan: {_nat_addresses(number)}"]
    return "\n".join(lines) + "\n"


def routed_gateway_lines(number: int) -> list[str]:
    """Return the YAML lines that define the routed gateway with this id."""
    lines = [f"    id: {number}", "    segments:"]
    for segment, v4, v6 in (("lan", 1, "a"), ("wan", 2, "b")):
        addresses = f'[10.{v4}.{number}.10/24, "2001:db8:{v6}:{number}::10/64"]'
        lines.append(f"      {segment}: {{device: {segment}0, addresses: {addresses}}}")
    return lines + _routed_links(number)


def _routed_links(number: int) -> list[str]:
    """Return the YAML lines that define the two routed links of the node with this id."""
    return [
        "    links:",
        f"      sync0: {{device: sync0, address: 10.8.{number}.10/24}}",
        f"      sync1: {{device: sync1, address: 10.9.{number}.10/24}}",
    ]


def _nat_addresses(index: int) -> str:
    """Return the VIPs of a routed group on the WAN, as a YAML list."""
    return f'[203.0.113.{index}, "2001:db8:f::{index}"]'


def _with_port_forwards(policy: str, groups: int) -> str:
    """Return the policy with two ports of each group's VIPs forwarded to a host of that group."""
    yaml = _yaml()
    yaml.indent(sequence=4, offset=2)  # As in the manual, from which users copy entries.
    document = yaml.load(policy)
    document["nat"]["dnat"] = [
        yaml.load(
            f"{{on: wan, vip: {_nat_addresses(index)}, protocol: [tcp, udp], ports: [{port}], "
            f'to: ["192.0.2.{19 + index}:{port}", "[2001:db8:1::{19 + index}]:{port}"]}}'
        )
        for index in range(1, groups + 1)
        for port in (8080, 8081)
    ]
    return _text(yaml, document)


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
        heartbeat = state.heartbeat_ms or "default"
        lease = state.lease_ms or "default"
        words.append(f"heartbeat {heartbeat} / lease {lease} ms")
    if (routing := state.routing).kind != "static":
        words.append(f"routing by {routing.kind}")
        if routing.on_routers:
            words.append(f"{routing.on_routers} on the routers")
    elif routing != STATIC_ROUTING:
        words.append(f"routers follow {routing.follow}, {routing.late_s:g} s late")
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
    if wanted.routing.kind != "static":
        bgp.configure(wanted.routing.kind, document, config)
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
