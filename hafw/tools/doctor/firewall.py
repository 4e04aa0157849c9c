"""Check the machine's own firewall: nftables.service, and chains that close hafw's ports."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from shlex import join, quote
from socket import IPPROTO_TCP, IPPROTO_UDP

from hafw.base.conditions.fields import is_valid
from hafw.base.conditions.model import FAILURE
from hafw.base.process.runner import ProcessSpec, run_process
from hafw.kernel.nft.blocking_chains import (
    BlockingChain,
    chains_blocking_port,
    chains_blocking_replies,
)
from hafw.kernel.nft.nat_anchor import ANCHOR_TABLE
from hafw.kernel.nft.tables import OWN_TABLES
from hafw.tools.doctor.findings import CheckedNode, Finding, is_enabled, read

NFTABLES_CONF = "/etc/nftables.conf"
_DROP_INS = Path("/etc/systemd/system/nftables.service.d")
_OURS = (*OWN_TABLES, ANCHOR_TABLE)
_IPTABLES = {"ip filter INPUT": "iptables", "ip6 filter INPUT": "ip6tables"}
"""The chains that iptables owns. It cannot list them any more after nft has added a rule."""
_NOT_PERSISTENT = "If a program loads this chain at boot, open the ports in its configuration too."


def nftables_service() -> Iterator[Finding]:
    """Yield a finding if nftables.service is enabled, unless it leaves other tables alone."""
    if is_enabled("nftables") and _service_flushes():
        yield Finding(
            "service",
            "nftables.service is enabled, and flushes hafw's tables when it is stopped or "
            "restarted",
            ["systemctl disable nftables"],
            f"The rules of {NFTABLES_CONF} then last only until the next boot. To keep them, see "
            '"Your own tables" in /usr/share/doc/hafw/reference/rules.md.',
            machine=True,
        )


def _service_flushes() -> bool:
    """Return True if the start or the stop of nftables.service flushes the whole ruleset."""
    stop_commands = ["nft flush ruleset"]
    for file in sorted(_DROP_INS.glob("*.conf")):
        for command in re.findall(r"(?m)^\s*ExecStop[ \t]*=[ \t]*(.*)$", read(file)):
            stop_commands = [*stop_commands, command] if command else []
    text = "\n".join([*stop_commands, read(NFTABLES_CONF)])
    return re.search(r"(?m)^[^#\n]*flush\s+ruleset", text) is not None


def closed_ports(examined: CheckedNode, dead_ends: Sequence[BlockingChain]) -> Iterator[Finding]:
    """Yield a finding for each foreign chain that closes a port of the cluster's protocols.

    `dead_ends` is the result of `find_dead_ends`. Raises KernelError.
    """
    reported = set()
    for chain in dead_ends:
        if chain.ports:
            reported.add(_name(chain))
            commands, advice = _remedy(examined, chain)
            yield Finding("drops-all", chain.condition.text, commands, advice, FAILURE)
    config = examined.config
    probes = [(IPPROTO_TCP, config.raft.port)]
    if examined.is_gateway:
        probes += [(IPPROTO_UDP, config.sync.port), (IPPROTO_TCP, config.sync.snapshot_port)]
    links = examined.node.links.values()
    devices = [link.device for link in links]
    versions = {link.address.version for link in links}
    for protocol, port in probes:
        for chain in chains_blocking_port(_OURS, devices, protocol, port, versions):
            if _name(chain) in reported:
                continue
            reported.add(_name(chain))
            protocol_name = "TCP" if protocol == IPPROTO_TCP else "UDP"
            problem = (
                f"chain {_name(chain)} drops what the other nodes send to {protocol_name} port "
                f"{port}"
            )
            commands, advice = _remedy(examined, chain)
            yield Finding("ports", problem, commands, advice)
    for port in _reply_ports(examined):
        for chain in chains_blocking_replies(_OURS, devices, port, versions):
            if _name(chain) in reported:
                continue
            reported.add(_name(chain))
            problem = f"chain {_name(chain)} drops the other nodes' replies from TCP port {port}"
            commands, advice = _remedy(examined, chain)
            yield Finding("ports", problem, commands, advice)


def closed_setup_port(
    devices: Collection[str], port: int, versions: Collection[int]
) -> Iterator[Finding]:
    """Yield a finding for each foreign chain that closes the port on which setup listens.

    Raises KernelError.
    """
    for chain in chains_blocking_port(_OURS, devices, IPPROTO_TCP, port, versions):
        name = _name(chain)
        problem = f"chain {name} closes TCP port {port}, over which nodes join"
        if name in _IPTABLES:
            command = f"{_IPTABLES[name]} -I INPUT -p tcp --dport {port} -j ACCEPT"
        elif is_valid("chain", name):
            command = f"nft insert rule {name} tcp dport {port} accept"
        else:
            command = "nft list ruleset"
        yield Finding("ports", problem, [command], "The port is needed only during setup.")


def _name(chain: BlockingChain) -> str:
    """Return a chain's family, table and name, as nft takes them."""
    return f"{chain.family} {chain.table} {chain.chain}"


def _ports(examined: CheckedNode) -> list[int]:
    """Return the ports to which other nodes send."""
    config = examined.config
    ports = [config.lease.port, config.raft.port]
    if examined.is_gateway:
        ports += [config.sync.port, config.sync.snapshot_port]
        if config.runs_self_test:
            ports += [config.self_test.port, config.self_test.probe_port]
        if config.routed.segments:
            ports.append(config.routed.relay_port)
    return sorted(set(ports))


def _reply_ports(examined: CheckedNode) -> list[int]:
    """Return the TCP ports whose replies a gateway's policy leaves untracked."""
    if not examined.is_gateway:
        return []
    return [examined.config.sync.snapshot_port, examined.config.raft.port]


def _remedy(examined: CheckedNode, chain: BlockingChain) -> tuple[list[str], str]:
    """Return the commands that open the cluster's ports in a chain, and advice on the next boot.

    IGMP keeps multicast working behind a snooping switch.
    """
    name = _name(chain)
    ports = ",".join(map(str, _ports(examined)))
    if not is_valid("chain", name):
        return ["nft list ruleset"], f"Accept TCP and UDP to the ports {ports} in that chain."
    if name in _IPTABLES:
        matches = [f"-p {protocol} -m multiport --dports {ports}" for protocol in ("udp", "tcp")]
        matches += [f"-p tcp --sport {port} ! --syn" for port in _reply_ports(examined)]
        if chain.family == "ip":
            matches.append("-p igmp")
        commands = [f"{_IPTABLES[name]} -I INPUT {match} -j ACCEPT" for match in matches]
        return commands, _NOT_PERSISTENT
    matches = [f"meta l4proto {{ tcp, udp }} th dport {{ {ports} }}"]
    for port in _reply_ports(examined):
        matches.append(f"tcp sport {port} tcp flags & (syn | ack) != syn")
    if chain.family != "ip6":
        matches.append("ip protocol igmp")
    rules = [f"insert rule {name} {match} accept" for match in matches]
    commands = [f"nft {quote(rule)}" for rule in rules]
    should_be_disabled = examined.is_gateway and _service_flushes()
    if is_enabled("nftables") and not should_be_disabled and _loads_with(rules):
        # The empty line ends a last line that has no newline.
        commands.append(f"printf '%s\\n' {join(['', *rules])} >>{NFTABLES_CONF}")
        return commands, ""
    return commands, _NOT_PERSISTENT


def _loads_with(rules: Sequence[str]) -> bool:
    """Return True if nftables.conf would still load at boot with these lines at its end.

    The check runs in an empty network namespace, where only the file can define the chain.
    """
    text = "\n".join([f'include "{NFTABLES_CONF}"', "", *rules, ""])
    check = ["unshare", "--net", "nft", "--check", "--file", "-"]
    return not run_process(ProcessSpec(check, timeout_s=30, stdin=text.encode())).error
