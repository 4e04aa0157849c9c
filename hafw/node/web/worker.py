"""The worker process for the API's requests that are too heavy for hafwd. Shell.

It reads a `WorkerTask` from standard input and writes a `Reply`. Each operation imports its
own modules, so that the process starts quickly.
"""

from __future__ import annotations

import sys
from contextlib import ExitStack
from ipaddress import ip_network
from pathlib import Path
from typing import assert_never

import msgspec

from hafw.base.errors import HafwError, RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.quick_start import spare_collections
from hafw.features.operations.scope import Scope
from hafw.node.web import contract, model
from hafw.node.web.contract import ApiError
from hafw.node.web.redaction import without_nft_comments, without_urls


def carry_out(
    scope: Scope, request: contract.WorkerRequest, token: str = "", client: str = ""
) -> object:
    """Return the document that answers a request. Raises HafwError or OSError."""
    if isinstance(request, contract.JobRead | contract.JobChange):
        from hafw.node.web import jobs

        if isinstance(request, contract.JobRead):
            return jobs.read(scope, request)
        return jobs.change(scope, request, token, client)
    match request:
        case contract.ChangeList(name, change):
            return _change_list(scope, name, change, request.client, token)
        case contract.FindFlows():
            return _find_flows(scope, request)
        case contract.ReadTable():
            return _read_table(scope, request)
        case contract.CompareRevisions(old, new):
            return _compare(scope, old, new)
        case contract.TracePacket(packet):
            return _trace(scope, packet)
        case _:
            assert_never(request)


def _change_list(
    scope: Scope, name: str, change: contract.ListChange, client: str, token: str
) -> model.Changed:
    """Change a live list. hafwd has checked that the entries are valid."""
    from hafw.features.operations.lists import lifetime_ms, plan_list_change
    from hafw.lists.spans import DELETED
    from hafw.policy.schema.list_files import read_entries

    warnings: list[str] = []
    removes = change.action == "remove"
    read = read_entries(change.entries)
    plan = plan_list_change(
        scope,
        name,
        read.addresses,
        DELETED if removes else lifetime_ms(change.timeout_s),
        replaces=change.action == "replace",
        except_local=change.except_local and not removes,
        force=False,
        warn=warnings.append,
        client=client,
        by=f"API token {token}",
        entries=read.entries,
    )
    changed = plan.differs()
    if not change.dry_run:
        plan.send().check(warnings.append)
    effects = [f"The list {name} changes on all gateways."] if changed else []
    return {
        "changed": changed,
        "dry_run": change.dry_run,
        "effects": effects,
        "warnings": warnings,
    }


def _find_flows(scope: Scope, search: contract.FindFlows) -> model.Flows:
    """Return the flows that match a search."""
    from hafw.features.operations.flow_query import FlowQuery, parse_protocol
    from hafw.features.operations.host_names import read_names
    from hafw.node.web.flow_search import search_flows

    names = read_names(scope, needed=search.host is not None)
    if search.host and search.host not in names.names:
        raise ApiError("invalid", f"{search.host} is neither a protocol nor a declared name")
    query = FlowQuery(
        parse_protocol(search.protocol) if search.protocol else (),
        tuple(map(ip_network, search.networks)),
        search.ports,
        hosts=(names.packed_addresses(search.host),) if search.host else (),
    )
    return search_flows(scope, query, names, search.limit, with_rates=search.rates)


def _read_table(scope: Scope, request: contract.ReadTable) -> model.TableRows:
    """Return rows of a table of the policy in force."""
    from hafw.node.web.rule_tables import read_table

    paths = NodePaths(scope.nodes[0])
    if not paths.loaded_pack.exists():
        raise RefusedError(f"{paths.node} has no policy in force; see hafwctl status")
    return read_table(paths.node, paths.loaded_pack, request)


def _compare(scope: Scope, old: int, new: int) -> model.RevisionDifference:
    """Return the differences between two stored revisions."""
    from hafw.ledger.files import PolicyStore
    from hafw.node.web.revision_diff import RevisionTexts, compare_revisions
    from hafw.node.web.revision_meaning import compare_meaning
    from hafw.policy.sources import unpack

    node = scope.nodes[0]
    store = PolicyStore(NodePaths(node))
    head = store.ledger().head

    def read(number: int) -> RevisionTexts:
        try:
            policy = store.pack(head.numbered(number).pack)
        except RefusedError:
            raise ApiError("not_found", f"there is no revision {number}") from None
        name = head.cluster_during(number) or head.cluster
        cluster = store.pack(name) if name else scope.config_file.read_bytes()
        if policy is None or cluster is None:
            raise StateError(f"{node} lacks the files of revision {number}: ask another gateway")
        return RevisionTexts(cluster.decode(), unpack(policy))

    sides = read(old), read(new)
    files = compare_revisions(*sides)
    meaning, warnings = compare_meaning(*sides)
    return {"old": old, "new": new, "files": files, "meaning": meaning, "warnings": warnings}


def _trace(scope: Scope, packet: contract.Packet) -> model.Trace:
    """Trace a packet through a copy of this gateway."""
    from hafw.features.operations.gateways import GatewayTables
    from hafw.features.operations.host_names import has_names, read_names
    from hafw.features.operations.trace import parse_packet, trace_flow

    words = [
        packet.protocol,
        _endpoint(packet.src, packet.sport),
        _endpoint(packet.dst, packet.dport),
    ]
    if packet.protocol in ("tcp", "udp", "sctp", "udplite") and not packet.dport:
        raise ApiError("invalid", f"{packet.protocol} needs a destination port")
    mac = None
    if has_names(words):
        words, mac = read_names(scope, needed=True).as_packet(words)
    try:
        parsed = parse_packet(tuple(words), None, 0)
    except ValueError as error:
        raise ApiError("invalid", str(error)) from None
    warnings: list[str] = []
    with ExitStack() as resources:
        tables = GatewayTables(scope, resources.enter_context, warnings.append)
        row = trace_flow(
            tables, parsed, way=packet.ingress or None, group=packet.group or None, mac=mac
        )
    steps: list[model.TraceStep] = []
    for step in row["steps"]:
        redact = without_urls if step["key"] else without_nft_comments
        shown = model.TraceStep(
            key=step["key"], file=step["file"], line=step["line"], text=redact(step["text"] or "")
        )
        if step["file"] and step["rule"] != "policy accept" and shown not in steps[-1:]:
            steps.append(shown)
    row["steps"] = steps
    row["why"] = without_urls(row["why"])
    row["notes"] += warnings
    return msgspec.convert(row | {"in_device": row["in"], "out_device": row["out"]}, model.Trace)


def _endpoint(host: str, port: int) -> str:
    """Return an address or a name with its port, as `hafwctl trace` takes it."""
    if not port:
        return host
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def main() -> None:
    """Carry out the task on standard input."""
    spare_collections()
    task = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=contract.WorkerTask)
    try:
        scope = Scope([task.node], Path(task.config_file))
        document = carry_out(scope, task.request, task.token, task.client)
        reply = contract.Reply(0, msgspec.json.encode(document))
    except (HafwError, OSError) as error:
        reply = contract.Reply(0, code=contract.error_code(error), error=without_urls(str(error)))
    sys.stdout.buffer.write(msgspec.msgpack.encode(reply))


if __name__ == "__main__":
    main()
