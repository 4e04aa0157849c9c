"""Add the machine of a new gateway to a running lab."""

from __future__ import annotations

import os
import signal
from dataclasses import replace
from itertools import count

from hafw.base.errors import RefusedError
from hafw.config.model import ClusterConfig
from hafw.lab import files, labd, topology
from hafw.lab.builder import make_keys
from hafw.lab.config_files import _text, _yaml, routed_gateway_lines
from hafw.lab.lab import Lab
from hafw.lab.namespaces import (
    SWITCH,
    namespace_inode,
    namespace_of,
)
from hafw.lab.subnets import Address as Address
from hafw.lab.subnets import Interface as Interface
from hafw.lab.topology import Host, Topology, build_namespaces, links_of


def with_added_gateway(text: str, group: str) -> tuple[str, str]:
    """Add a candidate of `group` to a routed lab's cluster.yaml. Return its name and the text."""
    yaml = _yaml()
    document = yaml.load(text)
    used = {node["id"] for node in document["nodes"].values()}
    number = min(set(range(1, len(used) + 2)) - used)
    name = f"gw{number}"
    document["nodes"][name] = yaml.load("\n".join(routed_gateway_lines(number)))
    document["groups"][group]["order"].append(name)
    return name, _text(yaml, document)


@files.lab_lock("add machines")
def add_machines(lab: Lab, config: ClusterConfig) -> None:
    """Give the nodes that `config` adds to a running lab their network and keys. They stay off."""
    state = lab.state()
    if state is None or lab.in_containers or state.routing.kind != "static":
        raise RefusedError("machines can be added only to a lab of namespaces without BGP")
    if tuple(config.nodes)[: len(state.nodes)] != state.nodes:
        raise RefusedError("new nodes must follow the lab's nodes in cluster.yaml")
    added = [name for name in config.nodes if name not in state.nodes]
    plan = topology.plan(config)
    files.require_node_directories_free(added)
    state = replace(state, nodes=(*state.nodes, *added), routers=plan.routers)
    files.write_state(state)  # First, so that `remove_all` knows what to remove.
    _extend(lab.topology, plan)
    make_keys(config)
    for name in added:
        files.hold_file(name).touch()
    inodes = {name: namespace_inode(name) or 0 for name in plan.namespaces}
    files.write_state(replace(state, namespaces=inodes))
    if pid := labd.running_labd():
        os.kill(pid, signal.SIGUSR1)


def _extend(old: Topology, new: Topology) -> None:
    """Add the hosts, cables and routes that `new` has beyond the running lab's plan `old`."""
    known = {host.name: host for host in old.hosts}
    switch = links_of(namespace_of(SWITCH))
    bridges = tuple(bridge for bridge in new.bridges if bridge not in switch)
    # The kernel gives the new bridges the first free indexes.
    indexes = count(max(link["index"] for link in switch.values()) + len(bridges) + 1)
    hosts = []
    for host in new.hosts:
        before = known.get(host.name, Host(host.name, ()))
        ports = [
            replace(port, port_index=next(indexes))
            for port in host.ports
            if port.port not in switch
        ]
        commands = tuple(command for command in host.commands if command not in before.commands)
        hosts.append(replace(host, ports=tuple(ports), routes=(), commands=commands))
    added = tuple(name for name in new.namespaces if name not in old.namespaces)
    build_namespaces(Topology(bridges, tuple(hosts)), added)
