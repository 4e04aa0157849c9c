"""One provider's line on one gateway: what is known, whether it works, and what to say. Shell."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from ipaddress import IPv6Network, ip_address, ip_interface
from pathlib import Path
from typing import Literal

from msgspec.structs import replace

from hafw.base.conditions import Condition, hafwd, neighbours, providers
from hafw.base.conditions.model import Need
from hafw.base.needs import NeedEvidence
from hafw.base.paths import NodePaths
from hafw.base.process.logs import log_listener_error
from hafw.config.attraction.model import eui64_link_local
from hafw.config.model import ClusterConfig
from hafw.config.providers import PROVIDERS_MAX, line_interface
from hafw.features.providers import wire
from hafw.features.providers.clients import LineClients
from hafw.features.providers.facts import Fact, Subject, current, merge
from hafw.features.providers.healing import AskSchedule
from hafw.features.providers.memory import LineMemory
from hafw.features.providers.plan import (
    DOWN_METRIC,
    LineAddress,
    LinePlan,
    LinePlanner,
    LineRoute,
    Network,
    advertised_networks,
    own_address,
)
from hafw.features.providers.program_files import VALID_S_MAX, Advertisement, radvd_file
from hafw.features.providers.reports import REPORT_BYTES_MAX, REPORTS, parse_report
from hafw.features.providers.watch import LineWatch
from hafw.features.uplinks.line_state import LineState
from hafw.kernel.device_list import DeviceState, has_carrier
from hafw.kernel.neighbours.budget import ArpBudget
from hafw.policy.loader.uplink_routes import LoadedUplink

CONNECT_S = 10.0
"""How long a line may wait for a lease or a session before that is a failure."""
PREFIX_S = 30.0
"""How long a line that has come up may wait for its IPv6 prefix and router without a warning."""
RENEWAL_OVERDUE = 0.75
"""The part of a lease after which it should have been renewed. A client tries from 0.5 on."""
ASK_AGAIN = 0.6
"""The part of a lifetime after which hafw asks afresh. Some servers hear only broadcasts."""
HEARD_S = 5.0
"""How long an IPv6 packet from outside shows that IPv6 works on an uplink that is down."""
DEPRECATE_S = 3.0
"""How long IPv6 may have no way out before the hosts are told. A new dial takes less."""
NETWORKS_MAX = 8
"""The most networks that are advertised on a segment, retired ones included."""
_ANY_LINK_LOCAL = "fe80::"
"""What stands for the IPv6 router of a PPP session, whose address no route needs."""
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def boot_time() -> float:
    """Return the clock of the facts, which goes on while the machine is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def _is_renewal_overdue(lease: Fact, now: float) -> bool:
    """Return True if the lease of an address or a prefix should have been renewed by now."""
    return now - lease.learnt_at >= RENEWAL_OVERDUE * lease.valid_s


class Line:
    """The state of one line. `ProviderLines` calls its methods in the order of the class."""

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        name: str,
        applied: Callable[[str], bytes | None],
    ) -> None:
        self.name = name
        self.provider = config.providers[name]
        self.group = config.provider_group(name)
        self.directory = paths.providers / name
        self.interface = config.devices[name].device
        self.port = config.nodes[paths.node].segments[self.provider.segment]
        self._mac = config.line_mac(name)
        self.identity = f"{self.provider.kind} {self._mac}"
        """Facts are valid only between gateways whose lines have the same identity."""
        self._config = config
        self._node = config.nodes[paths.node]
        self._origin = f"{paths.node} {_BOOT_ID.read_text().strip()}"
        self._planner = LinePlanner(config, paths.node, name)
        self._memory = LineMemory(paths, name, self.identity, now=boot_time())
        self.facts = self._memory.facts
        self.clients = LineClients(
            config, name, self.directory, self.facts, self._origin, applied, boot_time
        )
        self.plan = LinePlan()
        self.term = 0
        """The gate's term, or 0 on a BACKUP."""
        self.trouble = ""
        """Why this gateway could not use the line, apart from its programs."""
        self._has_session = False
        self._has_carrier = False
        is_ppp = bool(self.provider.pppoe)
        self._watch = LineWatch(
            self.interface, self._mac, 4, is_ppp=is_ppp, take=ArpBudget(paths.node).take
        )
        self._watch6 = LineWatch(self.interface, self._mac, 6, is_ppp=is_ppp)
        self._watches: dict[Literal[4, 6], LineWatch] = {4: self._watch, 6: self._watch6}
        self._naks: wire.NakListener | None = None
        self._nak_error = ""
        """Why the listener for NAKs cannot be opened, or ""."""
        self._listened_at = 0.0
        self._refused_at = -math.inf
        """A lease from before this time has been answered with a NAK."""
        self._solicitations = AskSchedule()
        self._carried_address: str | None = None
        """The address with which IPv4 has worked in the last pass, or "", or None at first."""
        self._is_bypassed = False
        """True if the line's uplink is down, and another one is up."""
        self._has_other_ipv6 = False
        self._had_ipv6_at = 0.0
        """When IPv6 had a way out last."""
        self._down_since = 0.0
        self._awaits_ipv6_until = 0.0
        self._had_prefix = bool(self._memory.advertised)
        self._was_failing = False
        """True if the last IPv4 lease did not work, or if its renewal was overdue."""

    def follow_role(self, term: int) -> None:
        """Note the gateway's role. A new holder takes over its predecessor's view of the line."""
        if term != self.term:
            now = boot_time()
            health = self.facts.get("health")
            self.close()
            if health and not self.provider.pppoe:
                self._watch.reset(is_silent=health.is_silent)
            for family in health.stalled if health and term else ():
                self._watches[family].forwarding.resume_failure(now=now)
            self._down_since = now
            self._awaits_ipv6_until = now + PREFIX_S
            self._had_ipv6_at = now
            self._carried_address = None
            self._solicitations.on_asked(now=now)  # dhcpcd does so when it starts.
        self.term = term

    def learn(self) -> None:
        """Read what the programs have reported, and the number of pppd's session."""
        for name in REPORTS:
            with suppress(OSError), (self.directory / name).open("rb") as file:
                content = file.read(REPORT_BYTES_MAX)
                merge(self.facts, parse_report(name, content, self._origin, self.facts))
        if self.term and self.provider.pppoe:
            session = wire.read_session(line_interface(self.name))
            if session:
                self._record("session", value=str(session[0]), router=session[1])

    def follow_uplinks(self, uplinks: Mapping[LoadedUplink, str]) -> None:
        """Note which uplinks work. `uplinks` has the reason why each is down, or ""."""
        is_down = any(why for way, why in uplinks.items() if way.device == self.interface)
        working = [way for way, why in uplinks.items() if way.has_route and not why]
        others = [way for way in working if way.device != self.interface]
        self._is_bypassed = is_down and bool(others)
        self._has_other_ipv6 = any(way.family == 6 for way in others)

    def update(
        self, device: DeviceState | None, site: Collection[Network], routed: Collection[Network]
    ) -> None:
        """Make the line's plan, and judge the line. `device` is its routed interface."""
        now = boot_time()
        self._has_carrier = has_carrier(line_interface(self.name))
        self._has_session = self._is_dialled(device)
        self.plan = self._planner.plan(
            self.facts, site, routed, has_session=self._has_session, now=now
        )
        if self._has_session and self.plan.refusal:
            self.clients.pppd.pause()  # The session has an address of the site.
        if lease := current(self.facts, "lease", now=now):
            has_failed = self._watch.is_silent or self._watch.forwarding.has_failed
            self._was_failing = has_failed or _is_renewal_overdue(lease, now)
        if self.term:
            self._observe(now)
            reason, is_silent = self._why_down(now)
            self._record("health", value=reason, is_silent=is_silent, stalled=self._stalled())
            self._ask_again(now, is_down=bool(reason))
            has_route6 = any(route.to == "::/0" for route in self._default_routes())
            if self._has_other_ipv6 or (has_route6 and not self._refuses_ipv6(now)):
                self._had_ipv6_at = now
            if reason:
                self._awaits_ipv6_until = now + PREFIX_S
            else:
                self._down_since = now
                if not self._ipv6_problems():
                    self._awaits_ipv6_until = now
        if self.plan.prefix:
            self._had_prefix = True
        if self._knows_prefix():
            self._memory.prefix = self.plan.prefix
            self._memory.advertised = advertised_networks(
                self._memory.advertised,
                self.plan.networks,
                until=now + VALID_S_MAX,
                now=now,
                limit=NETWORKS_MAX,
            )
        self._memory.save()

    def addresses(self) -> list[LineAddress]:
        """Return the addresses that this gateway should have for the line."""
        addresses = self.plan.addresses + self.plan.sources
        # A deprecated address keeps the route by which hosts learn that their source is invalid.
        for segment, networks in self._retired().items():
            for network in set(networks).difference(self.plan.networks.values()):
                address = str(own_address(network, self._node.id))
                until = self._memory.advertised[segment][str(network)]
                device = self._node.segments[segment].device
                addresses.append(LineAddress(device, address, 0.0, until))
        return addresses

    def routes(self) -> list[LineRoute]:
        """Return the routes that this gateway should have for the line."""
        health = self.facts.get("health")
        is_down = not self._has_carrier or bool(health and health.is_silent)
        routes = []
        for route in self._default_routes():
            is_refused = route.to == "::/0" and self._refuses_ipv6(boot_time())
            metric = route.metric + DOWN_METRIC * (is_down or is_refused)
            routes.append(route._replace(metric=metric))
            if is_refused:  # The line's own route stays, because the uplink's checks need it.
                routes.append(LineRoute(route.to, metric - PROVIDERS_MAX))
        return routes + self.plan.other_routes

    def radvd_file(self) -> str:
        """Return the configuration of radvd, or "" if the hosts need no advertisements."""
        now = boot_time()
        group = self._config.groups[self.group]
        prefix = self.facts.get("prefix")
        retired = self._retired()
        preferred_left_s = prefix.preferred_until - now if prefix else 0.0
        if now - self._had_ipv6_at >= DEPRECATE_S:
            preferred_left_s = 0.0  # Hosts then choose IPv4 (RFC 6724, section 6, rule 3).
        advertisements = []
        for segment in sorted({*self.plan.networks, *retired}):
            vips = group.vips.get(segment, [])
            if all(vip.version == 4 for vip in vips):
                continue  # The group's interface there has no link-local address to send from.
            advertisement = Advertisement(
                interface=group.device(segment),
                source=str(eui64_link_local(group.virtual_mac)),
                network=str(self.plan.networks.get(segment, "")),
                preferred_left_s=preferred_left_s,
                valid_left_s=prefix.valid_until - now if prefix else 0.0,
                retired=[str(network) for network in retired.get(segment, ())],
                has_other_networks=any(vip.version == 6 for vip in group.routable_vips[segment]),
            )
            advertisements.append(advertisement)
        return radvd_file(advertisements) if advertisements else ""

    def state(self) -> LineState:
        """Return what the other components may know."""
        plan = self.plan
        health = self.facts.get("health")
        addresses = [entry.address for entry in plan.addresses if entry.device == self.interface]
        if self._has_session and plan.address:
            addresses.append(plan.address)
        return LineState(
            interface=self.interface,
            is_active=bool(self.term),
            addresses=tuple(map(ip_interface, addresses)),
            prefix=IPv6Network(self._memory.prefix) if self._memory.prefix else None,
            networks=self._hosts_networks(),
            retired=self._retired(),
            name_servers=tuple(map(ip_address, plan.name_servers)),
            why_down=health.value if health else "no gateway has used it yet",
            is_silent=bool(health and health.is_silent),
            stalled=self._stalled(),
        )

    def conditions(self) -> list[Condition]:
        """Return a note on the line, and its problems. Only the holder judges the provider."""
        state = self.state()
        why_down = state.why_down or ("nothing comes back" if 4 in state.stalled else "")
        note = providers.PROVIDER_LINE(
            provider=self.name,
            mode={"dhcp": "DHCP", "pppoe": "PPPoE", "fixed": "fixed"}[self.provider.kind],
            state="down" if why_down else "up",
            address="" if state.why_down and self.provider.pppoe else self.plan.address,
            network=self.plan.prefix,
            reason=why_down,
            mac=self._mac,
            ipv6=bool(self.plan.prefix) and self._watch6.has_router_answered,
            had_prefix=self._had_prefix,
        )
        # Each gateway judges by its own networks, so a BACKUP may refuse what the holder uses.
        refusals = [self.plan.refusal] if self.plan.refusal else self.plan.ipv6_refusals
        if self.plan.refusal or not (self.term and self._has_carrier):
            return [note, *refusals]  # A lost carrier is the segment's fault.
        problems = self._provider_problems(state, boot_time())
        if self._nak_error:
            problems.append(hafwd.COMPONENT_FAILED(what="ProviderLines", error=self._nak_error))
        return [note, *refusals, *problems]

    def evidence(self) -> list[NeedEvidence]:
        """Return whether the line has been seen to work, for each IP version."""
        found = []
        for family, watch in self._watches.items():
            doubt = None
            if self._is_only_unanswered(family):
                doubt = self._stall(family)
            elif not watch.is_seen_to_work:
                doubt = neighbours.NOT_SEEN(what=f"provider {self.name}")
            found.append(NeedEvidence(Need.INTERNET, doubt, family, provider=self.name))
        return found

    def _is_only_unanswered(self, family: Literal[4, 6]) -> bool:
        """Return True if the router answers, and one dead server would explain the silence."""
        watch = self._watches[family]
        forwarding = watch.forwarding
        return forwarding.has_failed and forwarding.is_ambiguous and not watch.is_silent

    def _stall(self, family: Literal[4, 6]) -> Condition:
        """Return the condition of an IP version in which nothing comes back."""
        if self._is_only_unanswered(family):
            return providers.PROVIDER_UNANSWERED(provider=self.name, ipv6=family == 6)
        return providers.PROVIDER_NOT_FORWARDING(provider=self.name, ipv6=family == 6)

    def close(self) -> None:
        """Close the sockets that watch the line."""
        self._watch.reset()
        self._watch6.reset()
        self._close_naks()

    def _close_naks(self) -> None:
        """Close the socket that hears NAKs."""
        self._nak_error = ""
        if self._naks:
            self._naks.close()
            self._naks = None

    def _stalled(self) -> frozenset[Literal[4, 6]]:
        """Return the IP versions in which nothing comes back."""
        watches = self._watches.items()
        return frozenset(family for family, watch in watches if watch.forwarding.has_failed)

    def _default_routes(self) -> list[LineRoute]:
        """Return the default routes. Without one for IPv6, hosts get an error at once."""
        is_dead = self._watch6.is_silent or bool(self.term and not self._has_carrier)
        routes = self.plan.default_routes
        return [route for route in routes if not (is_dead and route.to == "::/0")]

    def _refuses_ipv6(self, now: float) -> bool:
        """Return True if traffic has left this line for uplinks that have only IPv4."""
        is_quiet = now - self._watch6.forwarding.heard_at >= HEARD_S
        return bool(self.term) and self._is_bypassed and not self._has_other_ipv6 and is_quiet

    def _record(
        self,
        subject: Subject,
        *,
        value: str,
        router: str = "",
        is_silent: bool = False,
        stalled: frozenset[Literal[4, 6]] = frozenset(),
    ) -> None:
        """Record what this gateway has observed itself, unless that is known already."""
        now = boot_time()
        fact = Fact(self._origin, now, now, value, router, is_silent=is_silent, stalled=stalled)
        known = self.facts.get(subject)
        if known is None or replace(known, origin=fact.origin, stamp=now, learnt_at=now) != fact:
            self.facts[subject] = fact

    def _is_dialled(self, device: DeviceState | None) -> bool:
        """Return True if this gateway's PPP interface has the address that the hook reported."""
        reported = self.facts.get("ppp")
        if not (self.term and self.provider.pppoe and reported and device and device.up):
            return False
        return any(entry.text.startswith(f"{reported.value}/") for entry in device.addresses)

    def _observe(self, now: float) -> None:
        """Watch the routers and the traffic. A router that returns may have lost its customers."""
        plan = self.plan
        router4 = plan.router
        router6 = plan.router6
        if self._has_session and plan.address:
            router4 = self.facts["ppp"].router
            router6 = _ANY_LINK_LOCAL if plan.prefix else ""
        for watch, client, address, router in (
            (self._watch, self.clients.dhcp, plan.address, router4),
            (self._watch6, self.clients.dhcp6, plan.prefix, router6),
        ):
            was_silent = watch.is_silent
            watch.update(address, router if self._has_carrier else "", now=now)
            if was_silent and watch.has_router_answered:
                client.schedule.ask_once()
        if not (self.provider.dhcp and self._has_carrier):
            self._close_naks()
            return
        self._nak_error = ""
        try:
            self._naks = self._naks or wire.NakListener(self.interface, self._mac)
        except OSError as error:
            if log_listener_error("DHCP NAKs", self.interface, error):
                self._nak_error = f"cannot open UDP port 68 on {self.interface}: {error.strerror}"
        if self._naks and self._naks.has_heard():
            self._refused_at = self._listened_at
        self._listened_at = now

    def _ask_again(self, now: float, *, is_down: bool) -> None:
        """Ask the provider again for what is missing or does not work, if that is due."""
        if not self._has_carrier:
            return  # dhcpcd asks by itself when the carrier returns.
        is_down = is_down or self._watch.forwarding.has_failed
        if self.provider.dhcp:
            lease = self.facts.get("lease")
            is_refused = bool(lease and lease.learnt_at < self._refused_at)
            is_doubtful = self._watch.forwarding.is_suspect or self._is_stale("lease", now)
            self.clients.dhcp.ask_if_due(
                has_trouble=is_down or is_refused or is_doubtful,
                is_router_silent=self._watch.is_silent,
            )
        address = "" if is_down else self.plan.address
        has_returned = self._carried_address not in (None, address)
        self._carried_address = address
        if not self.provider.delegate or is_down:
            return  # While the whole line is down, the requests for IPv4 are enough.
        if has_returned and not self.provider.pppoe:
            self.clients.dhcp6.schedule.ask_once()
        lacks_prefix = not self.plan.prefix or self._is_stale("prefix", now)
        is_suspect = self._watch6.forwarding.is_suspect and not self._watch6.is_silent
        if self.provider.dhcp and self._watch.forwarding.is_waiting:
            is_suspect = False  # The whole line may be about to prove down.
        self.clients.ask_for_prefix_if_due(has_trouble=lacks_prefix or is_suspect)
        lacks_router = self._watch6.is_silent or self._is_stale("router6", now)
        if self._solicitations.take_turn(
            has_trouble=lacks_router and bool(self.plan.prefix) and not self.provider.pppoe,
            is_repeating=False,
            now=now,
        ):
            wire.solicit_routers(self.interface)

    def _is_stale(self, subject: Subject, now: float) -> bool:
        """Return True if a fact is missing, or should have been renewed by now."""
        fact = current(self.facts, subject, now=now)
        return fact is None or now - fact.learnt_at >= ASK_AGAIN * fact.valid_s

    def _why_down(self, now: float) -> tuple[str, bool]:
        """Return why the line carries no traffic or "", and whether nothing answers on it."""
        plan = self.plan
        is_overdue = now - self._down_since >= CONNECT_S
        if not self._has_carrier:
            return f"{self.port.device} has no carrier", False
        if plan.refusal:
            return "what it has assigned cannot be used", False
        if self.provider.pppoe:
            if self._has_session:
                return "", False
            if self.clients.pppd.is_login_refused():
                return "the login is refused", False
            is_silent = is_overdue or self.clients.pppd.is_unanswered()
            return "there is no PPPoE session", is_silent and not self.clients.problem()
        if not plan.address:
            is_silent = is_overdue or self._was_failing
            return "there is no DHCP lease", is_silent and not self.clients.problem()
        if self._watch.is_silent:
            return f"its router {plan.router} does not reply to ARP", True
        return "", False

    def _provider_problems(self, state: LineState, now: float) -> list[Condition]:
        """Return the failures and warnings that the provider causes."""
        name = self.name
        if self.clients.pppd.is_login_refused() and not self._has_session:
            return [providers.PROVIDER_REFUSES_LOGIN(provider=name)]
        found = []
        if self._watch6.is_silent or self._watch6.forwarding.has_failed:
            found.append(self._stall(6))
        if state.is_silent:
            silent = providers.PROVIDER_SILENT(provider=name, reason=state.why_down, mac=self._mac)
            return [silent, *found]
        if self._watch.forwarding.has_failed:
            return [self._stall(4), *found]
        if now >= self._awaits_ipv6_until:
            found += self._ipv6_problems()
        for subject in ("lease", "prefix"):
            fact = current(self.facts, subject, now=now)
            if fact and _is_renewal_overdue(fact, now):
                left_s = int(fact.valid_until - now)
                found.append(
                    providers.PROVIDER_NOT_RENEWING(
                        provider=name, address=fact.value, left_s=left_s
                    )
                )
        return found

    def _ipv6_problems(self) -> list[Condition]:
        """Return what the provider has not sent yet for IPv6."""
        plan = self.plan
        if self.provider.delegate and not (plan.prefix or plan.ipv6_refusals):
            if not self._had_prefix:
                return [providers.PROVIDER_IPV4_ONLY(provider=self.name)]
            return [providers.PROVIDER_NO_PREFIX(provider=self.name)]
        if plan.prefix and all(route.to != "::/0" for route in plan.default_routes):
            return [providers.PROVIDER_NO_ROUTER(provider=self.name, ipv6=True)]
        return []

    def _knows_prefix(self) -> bool:
        """Return False after a boot, until a peer or the provider has told the prefix."""
        return "prefix" in self.facts or not self.provider.delegate

    def _hosts_networks(self) -> dict[str, IPv6Network]:
        """Return each segment's network. After a boot, the last one still tells forged sources."""
        found = {}
        for segment, ends in self._memory.advertised.items():
            for network, end in ends.items():
                if end == math.inf and segment in self.provider.delegate:
                    found[segment] = IPv6Network(network)
        return found

    def _retired(self) -> dict[str, tuple[IPv6Network, ...]]:
        """Return the networks that each segment has lost. A boot makes that unknown at first."""
        if not self._knows_prefix():
            return {}
        found = {}
        for segment, ends in self._memory.advertised.items():
            networks = [IPv6Network(network) for network, end in ends.items() if end < math.inf]
            if networks and segment in self._node.segments:
                found[segment] = tuple(networks)
        return found
