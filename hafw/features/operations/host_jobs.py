"""The jobs of `hafwctl host` and of the HTTP API: list, name, reserve, forget and block. Shell.

hafwd does those that read or change hosts.yaml. A block is a change of the live list `blocked`,
which needs no quorum, and takes the same way as any other.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from hafw.base.errors import RefusedError
from hafw.base.human import first_few
from hafw.features.operations.scope import Scope, ask_gateway, local_gateway
from hafw.runtime.clients.api import ChangeHost, ListHosts
from hafw.runtime.clients.hosts import HostList, HostResult, HostRow

_SEE = "hafwctl host list"


def list_hosts(scope: Scope, *, rates: bool = True) -> HostList:
    """Return the hosts that are declared, seen or blocked. Raises HafwError."""
    return msgspec.convert(ask_gateway(local_gateway(scope), ListHosts(rates), _SEE), HostList)


def change_host(scope: Scope, request: ChangeHost) -> HostResult:
    """Do one job with a host, or with a dry run say what it would do. Raises HafwError."""
    if request.verb in ("block", "unblock"):
        return _change_block(scope, request)
    paths = local_gateway(scope)
    joined = _blocked_host(scope, request.name.lower()) if request.asker.force else None
    result = msgspec.convert(ask_gateway(paths, request, _SEE), HostResult)
    if joined and joined.ban and result.changed:  # A new MAC must not be a way around a block.
        asker = replace(request.asker, comment=joined.ban.why)
        block = ChangeHost("block", joined.name, timeout_s=joined.ban.left_s or 0, asker=asker)
        return replace(result, summary=result.summary + _change_block(scope, block).summary)
    return result


def _blocked_host(scope: Scope, name: str) -> HostRow | None:
    """Return the declared host with a name, if there is one and it is blocked."""
    rows = list_hosts(scope, rates=False).hosts if name else []
    return next((row for row in rows if row.name == name and row.blocked), None)


def _change_block(scope: Scope, request: ChangeHost) -> HostResult:
    """Add all MACs of a host to the list `blocked`, or remove them."""
    from hafw.features.operations.lists import lifetime_ms, plan_list_change  # Slow to import.
    from hafw.lists.spans import DELETED
    from hafw.policy.schema.list_files import read_entries

    asker = request.asker
    blocks = request.verb == "block"
    host, entries = _find(scope, request.host, to_block=blocks)
    who = host.name or f"The device {first_few(host.macs)}"
    if not (blocks or host.blocked or len(host.macs) != 1):
        return HostResult(False, [f"{who} is not blocked."])
    warnings: list[str] = []
    plan = plan_list_change(
        scope, "blocked", read_entries(entries).addresses,
        lifetime_ms(request.timeout_s) if blocks else DELETED,
        replaces=False, except_local=False, force=asker.force, warn=warnings.append,
        client=asker.client, by=asker.user, why=asker.comment,
    )  # fmt: skip
    changed = plan.differs()
    if not blocks and not changed:
        if host.blocked:
            raise RefusedError(
                f"{first_few(host.addresses)} is blocked as an address, whichever device has it. "
                "To end that: hafwctl set del blocked ADDRESS"
            )
        return HostResult(False, [f"{who} is not blocked."])
    if not asker.dry_run:
        plan.send().check(warnings.append)
    if not blocks:
        return HostResult(True, [f"{who} is unblocked."], warnings)
    until = f"for {request.timeout_s:.0f} s" if request.timeout_s else "until it is unblocked"
    if not changed:
        return HostResult(False, [f"{who} is blocked already."], warnings)
    summary = [
        f"{who} is blocked in IPv4 and IPv6 {until}, whichever address it has.",
        "Its connections end. It still reaches the devices on its own segment.",
    ]
    return HostResult(True, summary, warnings)


def _find(scope: Scope, text: str, *, to_block: bool) -> tuple[HostRow, list[str]]:
    """Return the host that a name, a MAC or an address means, and its entries for `blocked`."""
    from hafw.features.hosts.declaring import parse_host
    from hafw.features.hosts.finding import device_at
    from hafw.policy.schema.addresses import mac_text
    from hafw.runtime.clients.namespace import node_namespace

    rows = list_hosts(scope, rates=False).hosts
    given = parse_host({row.name for row in rows if row.name}, text)
    if isinstance(given, str):
        host = next(row for row in rows if row.name == given)
        return host, list(host.macs)
    if not isinstance(given, int):
        paths = local_gateway(scope)
        # An outdated address must not decide a block, but may well end one.
        shown = [row for row in rows if row.blocked and str(given) in row.addresses]
        if shown and not to_block:
            return shown[0], list(shown[0].macs)
        with node_namespace(paths.node, paths):
            given = device_at(scope.config(), paths.node, given)
    mac = mac_text(given)
    host = next((row for row in rows if mac in row.macs), HostRow("", (mac,)))
    return host, list(host.macs)
