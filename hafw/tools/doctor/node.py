"""Check a node's sync links, its key files, and the firewall rules of other software."""

from __future__ import annotations

import errno
import re
from pathlib import Path
from shlex import quote

from hafw.base.conditions.model import FAILURE
from hafw.base.crypto.keyring import (
    KEY_NAMES,
    KeyAccessError,
    KeyFileError,
    read_key,
    read_key_file,
)
from hafw.base.errors import KernelError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.runner import ProcessSpec, run_process
from hafw.features.network.foreign_chains import find_dead_ends
from hafw.features.providers.system_clients import provider_port_uses
from hafw.kernel.device_list import mtu_of
from hafw.kernel.nft.foreign_chains import foreign_base_chains
from hafw.kernel.nft.nat_anchor import ANCHOR_TABLE
from hafw.kernel.nft.tables import OWN_TABLES
from hafw.tools.doctor.findings import CheckedNode, CheckOutput, Finding, is_enabled, read
from hafw.tools.doctor.firewall import closed_ports, nftables_service
from sync.peers.link_state import HEADERS_BYTES, SIZES

MTU_MIN = SIZES[0] + HEADERS_BYTES
_SERVICES = {
    "firewalld": "drops what hafw's policy accepts",
    "keepalived": "may claim the VIPs while another gateway is ACTIVE",
    "conntrackd": "may overwrite the connections that hafw replicates",
}
_RIVALS = ("keepalived", "conntrackd")
"""Installing their packages enables and starts them beside a running hafwd."""
_INTO_POLICY = (
    "Move the rules that you need into policy.yaml (hafwctl policy import), then delete the "
    "originals."
)


def links(examined: CheckedNode) -> CheckOutput:
    """Check that each link's MTU suffices for replication, and that providers' ports are free."""
    for use in provider_port_uses(examined.config, examined.name):
        problem = f"{use.problem}, but hafw needs that port for a provider's line"
        yield Finding("provider-port", problem, use.commands, use.advice)
    gateways = [node for node in examined.config.nodes.values() if node.role == "gateway"]
    for name, link in examined.node.links.items():
        mtu = mtu_of(link.device)
        yield f"{link.device}: MTU {mtu}" if mtu else f"{link.device} is missing"
        replicates = examined.is_gateway and sum(name in node.links for node in gateways) > 1
        if replicates and 0 < mtu < MTU_MIN:
            yield Finding(
                "mtu",
                f"link {name} has an MTU of {mtu}, and replication's datagrams need {MTU_MIN}: "
                "they are made smaller on all links",
                [f"ip link set {quote(link.device)} mtu 1500"],
                "Set it in the system's network configuration too. A tunnel needs a larger MTU "
                "on its underlying interface.",
            )


def keys(examined: CheckedNode) -> CheckOutput:
    """Check the node's key files, and that its configuration is not world-writable."""
    directory = NodePaths(examined.name).etc
    names = KEY_NAMES[examined.node.role]
    yield f"in {directory}"
    for name in names:
        yield from _key(examined, directory / name)
    if not examined.is_gateway and (spare := directory / "sync.key").exists():
        problem = "a witness needs no sync.key, and whoever has it can read and forge flows"
        yield Finding("witness-key", problem, [f"rm {quote(str(spare))}"])
    file = examined.config_file.absolute()
    for path in (directory.parent, directory, file, file.parent / examined.config.policy):
        if path.exists() and path.stat().st_mode & 0o1002 == 0o002:
            problem = f"every user may change {path}"
            command = f"chmod o-w {quote(str(path))}"
            yield Finding("writable", problem, [command], severity=FAILURE, safe=True)


def _key(examined: CheckedNode, file: Path) -> CheckOutput:
    """Yield a finding if a daemon could not read this key file at its next start."""
    try:
        (read_key_file if file.name == "sync.key" else read_key)(file)
    except StateError as error:
        cause = error.cause if isinstance(error, KeyFileError) else error
        problem = f"{cause}: no daemon starts with it"
        if isinstance(error, KeyAccessError):
            command = f"{error.command} {quote(str(file))}"
            advice = "If others could read the key, replace it: hafwctl key --help."
            yield Finding(
                "key-mode", problem, [command], advice, FAILURE, safe=not error.wrong_owner
            )
        else:
            role = "" if examined.is_gateway else " --witness"
            command = f"hafwctl key init --node {examined.name}{role} --force --from COPY"
            advice = "COPY: the key directory of another gateway."
            yield Finding("key-file", problem, [command], advice, FAILURE)


def rules(examined: CheckedNode) -> CheckOutput:
    """Check for foreign firewall rules and enabled services that interfere with hafw."""
    try:
        ends = find_dead_ends(examined.config, examined.name)
    except KernelError as error:
        if examined.is_gateway or error.errno != errno.EPERM:
            raise
        yield "skipped: reading them takes CAP_NET_ADMIN, which a witness does not need"
        return
    for end in ends:
        if end.ports:
            continue
        remedy = end.condition.command(examined.name)
        assert remedy is not None, "the remedy of each dead end is a command"
        yield Finding("drops-all", end.condition.text, [remedy.line], remedy.advice, FAILURE)
    yield from closed_ports(examined, ends)
    chains = foreign_base_chains((*OWN_TABLES, ANCHOR_TABLE))
    yield f"foreign base chains: {len(chains) or 'none'}"
    if not examined.is_gateway:  # A witness has no policy, so it may have its own rules.
        return
    named = {(end.family, end.table, end.chain) for end in ends}
    for chain in chains:
        if chain.drops and (place := (chain.family, chain.table, chain.name)) not in named:
            problem = f"chain {chain} may drop what the policy accepts"
            command = f"nft -a list chain {' '.join(map(quote, place))}"
            yield Finding("may-drop", problem, [command], _INTO_POLICY)
    yield from nftables_service()
    for unit, harm in _SERVICES.items():
        if is_enabled(unit):
            problem = f"{unit}.service is enabled, and {harm}"
            now = "--now " if unit in _RIVALS else ""
            yield Finding("service", problem, [f"systemctl disable {now}{unit}"], machine=True)
    for family in ("ip", "ip6"):
        yield from _legacy(family)


def _legacy(family: str) -> CheckOutput:
    """Yield a finding for each iptables-legacy table that drops packets.

    Only loaded tables are listed, because listing a table loads it.
    """
    for table in read(f"/proc/thread-self/net/{family}_tables_names").split():
        program = f"{family}tables-legacy -t {table}"
        asked = [f"{family}tables-legacy-save", "-t", table]
        result = run_process(ProcessSpec(asked, timeout_s=30))
        if result.error:
            raise StateError(result.error)
        saved = result.text
        commands = [
            f"{program} -P {chain} ACCEPT" for chain in re.findall(r"(?m)^:(\w+) DROP", saved)
        ]
        if re.search(r" -j (DROP|REJECT)\b", saved):
            commands.append(f"{program} -S")
        if commands:
            problem = f"table {table} of {family}tables-legacy drops packets, unseen by nft"
            yield Finding("legacy", problem, commands, _INTO_POLICY)
