"""Carry out the HTTP API's jobs with devices and VPN users. Shell, in the worker.

Each job calls the function that hafwctl calls, and never forces it. All raise HafwError.
"""

from __future__ import annotations

import re
from ipaddress import ip_address
from typing import assert_never

import msgspec

from hafw.features.operations import host_jobs, vpn_jobs
from hafw.features.operations.flow_query import FlowQuery
from hafw.features.operations.host_names import read_names
from hafw.features.operations.scope import Scope
from hafw.node.web import contract, model
from hafw.runtime.clients.api import Asker, ChangeHost
from hafw.runtime.clients.hosts import HostResult, HostRow
from hafw.runtime.clients.vpn import VpnResult

_PART_OF_A_MAC = re.compile(r"[0-9a-f]{2}[0-9a-f:-]+|[0-9a-f]{4}\.[0-9a-f.]*")


def read(scope: Scope, request: contract.JobRead) -> object:
    """Return the document that answers a request."""
    match request:
        case contract.FindHosts():
            return _find_hosts(scope, request)
        case contract.ReadHostTraffic(host):
            return _traffic(scope, host.lower(), request.limit)
        case contract.ListVpnUsers():
            found = vpn_jobs.list_vpn_users(scope)
            return msgspec.convert(msgspec.to_builtins(found), model.VpnUsers)
        case _:
            assert_never(request)


def change(scope: Scope, request: contract.JobChange, token: str, client: str) -> model.Changed:
    """Make a change in the name of a token, for the client with that address."""
    why = "".join(char if char.isprintable() else " " for char in request.body.why)
    asker = Asker(f"API token {token}", why, request.body.dry_run, client=client)
    match request:
        case contract.NameHost(body):
            job = ChangeHost("name", body.host, name=body.to, asker=asker)
        case contract.ReserveAddress(body):
            job = ChangeHost("reserve", body.host, address=body.address or "none", asker=asker)
        case contract.BlockHost(body):
            job = ChangeHost("block", body.host, timeout_s=body.timeout_s or 0.0, asker=asker)
        case contract.UnblockHost(body):
            job = ChangeHost("unblock", body.host, asker=asker)
        case contract.ForgetHost(body):
            job = ChangeHost("forget", body.host, asker=asker)
        case contract.AddVpnUser(name, body):
            return _add_vpn_user(scope, name, body.public_key, asker)
        case contract.RevokeVpnUser(name):
            return _outcome(vpn_jobs.remove_vpn_user(scope, name, asker), asker)
        case _:
            assert_never(request)
    return _outcome(host_jobs.change_host(scope, job), asker)


def _traffic(scope: Scope, host: str, limit: int) -> model.Flows:
    """Return the busiest flows of a declared name or a MAC."""
    from hafw.node.web.flow_search import search_flows

    names = read_names(scope, needed=True)
    if ":" in host:
        rows = host_jobs.list_hosts(scope, rates=False).hosts
        texts = [address for row in rows if host in row.macs for address in row.addresses]
        addresses = frozenset(ip_address(text).packed for text in texts)
    else:
        addresses = names.packed_addresses(host)
    flows = search_flows(scope, FlowQuery(hosts=(addresses,)), names, limit, with_rates=True)
    if not addresses:
        flows["warnings"].append(f"no address of {host} is known; it may be switched off")
    return flows


def _find_hosts(scope: Scope, search: contract.FindHosts) -> model.Hosts:
    """Return the first hosts that match a search."""
    listed = host_jobs.list_hosts(scope)
    words = [word.lower() for word in search.words]
    found = [
        row
        for row in listed.hosts
        if (row.blocked or not search.blocked) and all(_has_word(row, word) for word in words)
    ]
    if search.order == "traffic":
        found.sort(key=lambda row: -(row.rx_bps or 0) - (row.tx_bps or 0))
    return {
        "total": len(listed.hosts),
        "matching": len(found),
        "hosts": msgspec.convert(msgspec.to_builtins(found[: search.limit]), list[model.Host]),
        "warnings": listed.warnings,
    }


def _has_word(row: HostRow, word: str) -> bool:
    """Return True if a host's texts contain a word. A MAC may be written in any usual way."""
    texts = (row.name, row.dhcp_name.lower(), row.segment, *row.addresses, *row.reserved)
    if any(word in text for text in (*texts, *row.macs)):
        return True
    digits = re.sub("[:.-]", "", word) if _PART_OF_A_MAC.fullmatch(word) else ""
    return bool(digits) and any(digits in mac.replace(":", "") for mac in row.macs)


def _add_vpn_user(scope: Scope, name: str, public_key: str, asker: Asker) -> model.NewVpnUser:
    """Add a VPN user, and return the profile. It goes nowhere but into the response."""
    result = vpn_jobs.add_vpn_user(scope, name, asker, public_key)
    modules = vpn_jobs.qr_modules(result.profile) if result.profile and not public_key else []
    return {
        **_outcome(result, asker),
        "profile": result.profile,
        "qr": ["".join("1" if is_dark else "0" for is_dark in row) for row in modules],
    }


def _outcome(result: HostResult | VpnResult, asker: Asker) -> model.Changed:
    """Return the result of a job as the API reports every change."""
    return {
        "changed": result.changed,
        "dry_run": asker.dry_run,
        "effects": result.summary if result.changed else [],
        "warnings": result.warnings,
    }
