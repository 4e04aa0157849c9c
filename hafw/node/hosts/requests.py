"""List the hosts, and name, reserve or forget one, for hafwctl and the HTTP API. Shell."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from ipaddress import IPv4Address, ip_address

import msgspec

from hafw.base.errors import HafwError, KernelError, RefusedError
from hafw.config.fields import Address
from hafw.features.hosts import declaring
from hafw.features.hosts.finding import device_at, local_neighbours, present_mac
from hafw.features.hosts.sightings import FLOWS_MAX, HostWatch, Lease, Sightings, read_host_leases
from hafw.features.hosts.table import Blocks, cluster_addresses, host_rows
from hafw.features.lists.live_lists import LiveLists
from hafw.kernel.nft.messages import element_key, read_elements
from hafw.ledger.decisions import PolicyAnswer, SeeHosts
from hafw.node.hosts.editor import HostsEditor
from hafw.policy.hosts.document import HostsDocument, parse_host_address
from hafw.policy.schema.addresses import mac_text
from hafw.policy.sets.blocked_hosts import blocked_macs
from hafw.runtime.clients.api import ChangeHost
from hafw.runtime.clients.hosts import HostList, HostResult, Named
from hafw.runtime.peers import GatewayPeers

SIGHTINGS_S = 2.0
"""How long a list waits for another gateway."""


class HostRequests:
    """The handler of `ListHosts` and `ChangeHost`. Its methods raise HafwError."""

    def __init__(self, peers: GatewayPeers, editor: HostsEditor, lists: LiveLists) -> None:
        self.editor = editor
        self._peers = peers
        self._config = peers.config
        self._node = peers.paths.node
        self._lists = lists
        self._watch = HostWatch(peers.paths)
        self._looking = asyncio.Lock()
        peers.register(self._see, SeeHosts)

    async def list_hosts(self, *, rates: bool) -> HostList:
        """Return the hosts that are declared, leased, blocked, or seen by a forwarding gateway."""
        warnings: list[str] = []
        in_force, sightings, leases = await asyncio.gather(
            asyncio.to_thread(self.editor.in_force),
            self._sightings(warnings, rates=rates),
            asyncio.to_thread(self._leases, warnings),
        )
        lists = self._lists.spans
        now = self._lists.clock.now_ms()

        def join() -> HostList:
            """Build the rows."""
            declared = _declared_blocked_macs()
            blocked = [mac for mac, until in blocked_macs(lists).items() if until > now]
            blocks = Blocks(lists, declared, now)
            rows = host_rows(
                self._config, in_force.document, sightings, leases, blocks, [*blocked, *declared]
            )
            return HostList(in_force.revision, rows, warnings)

        return await asyncio.to_thread(join)

    async def list_names(self) -> dict[str, Named]:
        """Return what each declared name stands for now, for commands that take or show names."""
        listed = await self.list_hosts(rates=False)
        document = (await asyncio.to_thread(self.editor.in_force)).document
        names = {
            row.name: Named(row.macs, tuple(dict.fromkeys([*row.reserved, *row.addresses])))
            for row in listed.hosts
            if row.name
        }
        for name in document.identities.keys() - names.keys():
            names[name] = Named((), tuple(map(str, document.identities[name].addresses)))
        return names

    async def change(self, request: ChangeHost) -> HostResult:
        """Name, reserve or forget a host, in a new revision."""
        async with self.editor.turn:
            base = await asyncio.to_thread(self.editor.in_force)
            plan = await asyncio.to_thread(self._plan, base.document, request)
            try:
                return await self.editor.apply(base, plan.edits, request.asker, plan.summary)
            except RefusedError as error:
                if request.verb != "forget":
                    raise
                name = plan.edits[0].name
                if await asyncio.to_thread(self.editor.is_in_policy, name):
                    raise RefusedError(
                        f"the policy uses the name {name}; take it out of the policy first. "
                        f"Without the host, the policy has this error: {error}"
                    ) from None
                raise

    def _plan(self, document: HostsDocument, request: ChangeHost) -> declaring.HostPlan:
        """Find the host of a request, and decide on the edits."""
        host = declaring.parse_host(document.hosts, request.host)
        if not isinstance(host, str | int):
            if whose := cluster_addresses(self._config).get(host.packed):
                raise RefusedError(f"{host} is {whose}")
            host = device_at(self._config, self._node, host)
        force = request.asker.force
        if request.verb == "name":
            if isinstance(host, int):
                self._refuse_gateway(host)
            return declaring.plan_name(document, host, request.name.lower(), force=force)
        name = declaring.declared_name(document, host)
        if request.verb == "forget":
            return declaring.plan_forgetting(document, name)
        if request.verb != "reserve":
            raise RefusedError(f"hafwd does not {request.verb} hosts: change the list `blocked`")
        if request.address == "none":
            return declaring.plan_release(document, name)
        address = self._wanted_address(document, name, request)
        user = present_mac(self._config, self._node, address)
        users = {} if user is None else {address.packed: user}
        return declaring.plan_reservation(
            self._config, document, name, address, users, force=force
        )

    def _refuse_gateway(self, mac: int) -> None:
        """Raise RefusedError if a MAC is the cluster's own."""
        if why := local_neighbours().why_node(self._config, mac.to_bytes(6)):
            raise RefusedError(f"{mac_text(mac)} is no host: {why}")

    def _wanted_address(self, document: HostsDocument, name: str, request: ChangeHost) -> Address:
        """Return the address to reserve: the given one, or the one that the host has now."""
        if request.address:
            try:
                return parse_host_address(request.address.strip())
            except ValueError as error:
                raise RefusedError(f"{request.address[:64]!a} {error}") from None
        with suppress(ValueError):
            return ip_address(request.host.strip())
        host = document.hosts[name]
        leased = [lease for lease in self._leases([]) if lease.mac in host.macs]
        if leased:
            return IPv4Address(max(leased, key=lambda lease: lease.ends_s).address)
        raise RefusedError(f"{name} has no DHCP lease, so name the address to reserve")

    def _leases(self, warnings: list[str]) -> list[Lease]:
        """Return the current DHCP leases, which all gateways have."""
        try:
            return read_host_leases(self._config, self._node)
        except (HafwError, OSError) as error:
            warnings.append(f"the DHCP leases are not known: {error}")
            return []

    async def _sightings(self, warnings: list[str], *, rates: bool) -> list[Sightings]:
        """Ask the gateways that forward, or this one if none does."""
        peers = self._peers
        holders = {group.holder_id for group in peers.leased.groups} if peers.leased else set()
        is_balanced = any(group.is_balanced for group in self._config.groups.values())
        names = [
            name
            for name in peers.active_first()
            if self._config.nodes[name].id in holders or (is_balanced and name in peers.heard())
        ]
        if is_balanced or not names:
            names = list(dict.fromkeys([*names, self._node]))
        found = await asyncio.gather(
            *(self._sightings_of(name, SeeHosts(rates)) for name in names)
        )
        for name, seen in zip(names, found, strict=True):
            if seen is None:
                warnings.append(f"{name} does not tell which hosts it sees")
            elif rates and seen.rates is None:
                warnings.append(
                    f"{name} has more than {FLOWS_MAX:,} connections; for rates: hafwctl top"
                )
        return [seen or Sightings() for seen in found]

    async def _sightings_of(self, name: str, request: SeeHosts) -> Sightings | None:
        """Return one gateway's sightings, or None if it gives none in time."""
        with suppress(TimeoutError, msgspec.DecodeError):
            async with asyncio.timeout(SIGHTINGS_S):
                answer = await self._peers.ask_gateway(name, request)
            return msgspec.msgpack.decode(answer.content, type=Sightings) if answer else None
        return None

    async def _see(self, request: SeeHosts) -> PolicyAnswer:
        """Answer with this gateway's sightings."""
        try:
            async with self._looking:
                seen = await asyncio.to_thread(self._watch.look, rates=request.rates)
        except (HafwError, OSError) as error:
            return PolicyAnswer(str(error))
        return PolicyAnswer(content=msgspec.msgpack.encode(seen))


def _declared_blocked_macs() -> set[int]:
    """Return the MACs that the loaded policy lists under the name `blocked`."""
    with suppress(KernelError):  # The set exists only if there are any.
        elements = read_elements("hafw_policy", "declared_blockedmac")
        return {int.from_bytes(key) for element in elements if (key := element_key(element))}
    return set()
