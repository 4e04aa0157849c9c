"""Find the options with which dnsmasq would start, but serve the hosts wrongly (ADR 0078).

A host's broadcast reaches dnsmasq twice: on the segment's own interface, here called the card, and
on the interface that has the VIPs. By default, dnsmasq names the address of that interface as the
router and the name server (src/dhcp.c, `complete_context`). No message quotes a file.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import NamedTuple

from hafw.config.model import ClusterConfig
from hafw.config.sections import SegmentPort
from hafw.config.services import ServiceConfig
from hafw.features.services import dnsmasq_file
from hafw.features.services.dnsmasq_file import DnsmasqFiles, Option
from hafw.features.services.file_view import FileView, real_path
from hafw.features.services.probe_judge import Question

_Address = IPv4Address | IPv6Address
_Objections = Iterator[tuple[Option, str]]

_ROUTER = "router"
_NAME_SERVER = "dns-server"
_NAME_SERVER6 = "option6:dns-server"
_ROUTES = "classless-static-route"
_OPTION_NAMES = {
    "3": _ROUTER,
    "6": _NAME_SERVER,
    "option6:23": _NAME_SERVER6,
    "33": _ROUTES,
    "static-route": _ROUTES,
    "121": _ROUTES,
    "249": _ROUTES,
}
_THIS_MACHINE = ("0.0.0.0", "[::]", "[fd00::]", "[fe80::]")
"""The values for which dnsmasq puts in an address of the interface."""
_ADVERTISING = ("ra-only", "slaac", "ra-names", "ra-stateless", "ra-advrouter")
_TAG_PREFIXES = ("tag:", "net:")
_ALL_VIPS = "`interface=hv*`"


class _Segment(NamedTuple):
    """A segment on which hosts use a VIP, as one gateway sees it."""

    name: str
    port: SegmentPort
    vips: dict[_Address, str]
    """The interface of each VIP."""

    def vips_of(self, version: int) -> list[_Address]:
        """Return the VIPs of an IP version, link-local ones last."""
        vips = [vip for vip in self.vips if vip.version == version]
        return sorted(vips, key=lambda vip: vip.is_link_local)

    def own(self, version: int) -> list[_Address]:
        """Return the gateway's own addresses of an IP version."""
        return [address.ip for address in self.port.addresses if address.version == version]


class _Range(NamedTuple):
    """A `dhcp-range`. `words` has the values that follow its first address."""

    option: Option
    labels: tuple[str, ...]
    first: _Address
    last: _Address
    words: tuple[str, ...]

    @property
    def constructor(self) -> str:
        """The interface from whose addresses dnsmasq takes the network, or ""."""
        names = [word for word in self.words if word.startswith("constructor:")]
        return names[0].partition(":")[2] if names else ""


class _DhcpOption(NamedTuple):
    """A `dhcp-option`, which a host gets if it has all `tags`."""

    option: Option
    tags: frozenset[str]
    name: str
    values: tuple[str, ...]


def dnsmasq_objections(
    config: ClusterConfig, node: str, service: ServiceConfig, view: FileView
) -> list[str]:
    """Return why dnsmasq's options are wrong for this gateway, each with its file and line."""
    files = DnsmasqFiles(view)
    is_read = any(service.covers(real_path(path)) for path in files.paths())
    if (service.files or service.node_files) and not (is_read or service.reload):
        return [
            f"dnsmasq reads none of the listed files; put them into {dnsmasq_file.DIRECTORY}/, "
            f"and name that directory as CONFIG_DIR in {dnsmasq_file.DEFAULTS_FILE}"
        ]
    by_place: dict[str, str] = {}
    for option, text in _Judge(config, node, service, files, view).objections():
        by_place.setdefault(option.place, text)
    return [f"{place}: {text}" for place, text in by_place.items()]


def dnsmasq_promises(
    config: ClusterConfig,
    node: str,
    service: ServiceConfig,
    view: FileView,
    questions: Iterable[Question],
) -> Iterator[Question]:
    """Yield those of the questions that dnsmasq's options say it answers."""
    return filter(_Judge(config, node, service, DnsmasqFiles(view), view).promises, questions)


class _Judge:
    """The rules for one gateway. Each yields the option at fault, with the harm and the remedy."""

    def __init__(
        self,
        config: ClusterConfig,
        node: str,
        service: ServiceConfig,
        files: DnsmasqFiles,
        view: FileView,
    ) -> None:
        self._config = config
        self._node = node
        self._service = service
        self._files = files
        self._view = view
        self._segments = list(_segments(config, node))
        self._names = files.values("interface")
        self._exceptions = files.values("except-interface")
        self._addresses = set(_addresses(files.values("listen-address")))
        self._serves_dns = files.values("port")[-1:] in ([], ["53"])
        self._options = list(_dhcp_options(files.named("dhcp-option", "dhcp-option-force")))
        self._vips: dict[_Address, str] = {}
        """The interface of each VIP, also on routed segments."""
        for group in config.groups.values():
            for segment, vips in group.vips.items():
                self._vips |= dict.fromkeys(vips, group.device(segment))
        self._owners: dict[_Address, str] = {}
        """The node that has each address."""
        for name, entry in config.nodes.items():
            for port in entry.segments.values():
                self._owners |= dict.fromkeys((address.ip for address in port.addresses), name)

    def objections(self) -> _Objections:
        """Yield all objections, the most telling one for a line first."""
        for pool in _ranges(self._files.named("dhcp-range")):
            for segment in self._segments:
                if placed := _on_segment(pool, segment):
                    yield from self._advertisements(placed, segment)
                    yield from self._range(placed, segment)
        yield from self._foreign_ranges()
        yield from self._name_service()
        yield from self._announced_addresses()
        yield from self._fixed_addresses()
        yield from self._interface_tags()
        yield from self._bindings()
        yield from self._paths()

    def promises(self, question: Question) -> bool:
        """Return True if the options name a question's interface or address, or have its range."""
        if question.protocol == "DNS":
            is_limited = bool(self._names or self._addresses)
            listens = self._listens(question.device, [question.server])
            return self._serves_dns and is_limited and listens
        if self._files.named("dhcp-ignore") or "ignore" in self._files.values("dhcp-host"):
            return False
        return self._has_dhcp(question.device, [question.server], 4) and any(
            pool.first.version == 4 and _on_segment(pool, segment)
            for pool in _ranges(self._files.named("dhcp-range"))
            for segment in self._segments
            if segment.name == question.segment
        )

    # ---- where dnsmasq listens (src/network.c, `iface_check`) ----------------------------------

    def _listens(self, interface: str, addresses: Iterable[_Address]) -> bool:
        """Return True if dnsmasq answers on an interface at one of these addresses."""
        if not self._addresses.isdisjoint(addresses):
            return True
        is_named = _matches(self._names, interface) or not (self._names or self._addresses)
        return is_named and not _matches(self._exceptions, interface)

    def _is_dhcp_off(self, interface: str, version: int) -> bool:
        """Return True if an option turns DHCP off on an interface."""
        names = self._files.values("no-dhcp-interface", f"no-dhcpv{version}-interface")
        return _matches(names, interface)

    def _has_dhcp(self, interface: str, addresses: list[_Address], version: int) -> bool:
        """Return True if dnsmasq answers DHCP on an interface that has these addresses."""
        return self._listens(interface, addresses) and not self._is_dhcp_off(interface, version)

    def _has_dhcp_at_vip(self, segment: _Segment) -> bool:
        """Return True if dnsmasq answers DHCPv4 on an interface with a VIP of the segment."""
        return any(self._has_dhcp(segment.vips[vip], [vip], 4) for vip in segment.vips_of(4))

    def _off_the_card(self, segment: _Segment, harm: str, fallback: Option) -> tuple[Option, str]:
        """Return the objection to the line that makes dnsmasq answer IPv4 on a card."""
        for option in self._files.named("interface"):
            if _matches(option.values, segment.port.device):
                return option, f"{harm}; write {_ALL_VIPS} instead"
        for option in self._files.named("listen-address"):
            if not set(segment.own(4)).isdisjoint(_addresses(option.values)):
                return option, f"{harm}; write the VIP {segment.vips_of(4)[0]} instead"
        return fallback, f"{harm}; add the line {_ALL_VIPS}"

    # ---- ranges --------------------------------------------------------------------------------

    def _foreign_ranges(self) -> _Objections:
        """Object if no IPv4 range is for a segment, or has the netmask that a relay needs."""
        ports = self._config.nodes[self._node].segments.values()
        networks = [address.network for port in ports for address in port.addresses]
        ranges = _ranges(self._files.named("dhcp-range"))
        pools = [pool for pool in ranges if pool.first.version == 4]
        for pool in pools:
            has_netmask = any(_addresses(pool.words[1:2]))
            if has_netmask or any(pool.first in network for network in networks):
                return
        for pool in pools:
            harm = "no host would get an address, because this range is in no segment's network"
            yield pool.option, f"{harm}; correct it, or add its netmask if it is for a relay"

    def _range(self, pool: _Range, segment: _Segment) -> _Objections:
        """Judge a range in a segment's network."""
        version = pool.first.version
        card = segment.port.device
        is_on_card = self._has_dhcp(card, segment.own(version), version)
        if version == 4:
            yield from self._ipv4_range(pool, segment, is_on_card=is_on_card)
        else:
            yield from self._ipv6_range(pool, segment, is_on_card=is_on_card)
        taken = [*self._owners, *segment.vips]
        if version == 4 and not is_on_card and len(segment.vips_of(4)) == 1:
            taken.remove(segment.vips_of(4)[0])  # dnsmasq skips the address at which it answers.
        for address in taken if pool.first != pool.last else ():
            if address.version == version and int(pool.first) <= int(address) <= int(pool.last):
                harm = f"a host could get {address}, {self._whose(address)}"
                yield pool.option, f"{harm}; choose a range without it"

    def _ipv4_range(self, pool: _Range, segment: _Segment, *, is_on_card: bool) -> _Objections:
        """Require that hosts get an address, and not the card's address as router or server."""
        hosts = f"the hosts on {segment.name}"
        vips = segment.vips_of(4)
        if is_on_card:
            for role, name in (("router", _ROUTER), ("name server", _NAME_SERVER)):
                if self._names_the_card(name, pool, segment):
                    harm = f"{hosts} would get the gateway's own address as their {role}"
                    yield self._off_the_card(segment, harm, pool.option)
        elif not self._has_dhcp_at_vip(segment):
            interface = segment.vips[vips[0]]
            if not self._is_dhcp_off(interface, 4):
                harm = f"{hosts} would get no address, because dnsmasq ignores {interface}"
                yield pool.option, f"{harm}; add the line {_ALL_VIPS}"
        has_netmask = any(_addresses(pool.words[1:2]))
        if not has_netmask and (pool.first in vips or pool.last in vips):
            own = [address for address in segment.port.addresses if pool.first in address.network]
            harm = f"{hosts} would get no address, because dnsmasq takes the VIP's /32 as netmask"
            yield pool.option, f"{harm}; add {own[0].netmask} as the value after the range's end"

    def _ipv6_range(self, pool: _Range, segment: _Segment, *, is_on_card: bool) -> _Objections:
        """Require DHCPv6 on the card, because only its address tells dnsmasq the network."""
        hosts = f"the hosts on {segment.name}"
        card = segment.port.device
        if pool.constructor and not _matches([pool.constructor], card):
            yield pool.option, f"a VIP's /128 is no network; write `constructor:{card}`"
        elif not is_on_card and not self._is_dhcp_off(card, 6):
            addresses = []
            for node in self._config.nodes.values():
                if node.role == "gateway" and segment.name in node.segments:
                    own = node.segments[segment.name].addresses
                    addresses += [str(address.ip) for address in own if address.version == 6]
            remedy = f"add the line `listen-address={','.join(addresses)}`"
            yield pool.option, f"{hosts} would get no answer by DHCPv6; {remedy}"
        elif is_on_card and self._names_the_card(_NAME_SERVER6, pool, segment):
            harm = f"{hosts} would get the gateway's own address as their name server"
            line = f"dhcp-option={_NAME_SERVER6},[{segment.vips_of(6)[0]}]"
            yield pool.option, f"{harm}; name the VIP with `{line}`"

    def _names_the_card(self, name: str, pool: _Range, segment: _Segment) -> bool:
        """Return True if a host that is served on the card may get its address in an option."""
        options = [option for option in self._options if option.name == name]
        if any(value in _THIS_MACHINE for option in options for value in option.values):
            return True
        tags = {segment.port.device, *map(_without_prefix, pool.labels)}
        has_default = name == _ROUTER or self._serves_dns
        return has_default and not any(option.tags <= tags for option in options)

    def _advertisements(self, pool: _Range, segment: _Segment) -> _Objections:
        """Refuse router advertisements, which would come from the card."""
        if pool.first.version == 4:
            return
        harm = f"dnsmasq cannot advertise the VIP as the IPv6 router of {segment.name}"
        for option in self._files.named("enable-ra"):
            yield option, f"{harm}; remove this line, and run radvd"
        for word in _ADVERTISING:
            if word in pool.words:
                what = "this line" if pool.first == pool.last else f"`{word}`"
                yield pool.option, f"{harm}; remove {what}, and run radvd"

    # ---- other options -------------------------------------------------------------------------

    def _name_service(self) -> _Objections:
        """Require that a dnsmasq which follows the VIPs answers DNS at them."""
        limits = self._files.named("interface", "listen-address", "except-interface")
        if not (limits and self._serves_dns and self._service.is_active_only):
            return
        for segment in self._segments:
            vips = segment.vips_of(4)
            is_at_vip = any(self._listens(segment.vips[vip], [vip]) for vip in vips)
            if vips and not is_at_vip and self._listens(segment.port.device, segment.own(4)):
                harm = f"the VIP {vips[0]} would answer no DNS queries"
                yield self._off_the_card(segment, harm, limits[0])
        is_at_vip = any(self._listens(name, [vip]) for vip, name in self._vips.items())
        if not is_at_vip and not any(_matches(self._names, name) for name in self._devices()):
            yield limits[0], f"no VIP would answer DNS queries; write {_ALL_VIPS}"

    def _announced_addresses(self) -> _Objections:
        """Refuse a router or a name server that does not follow the group."""
        names = [_ROUTER, _ROUTES]
        if self._serves_dns and self._service.is_active_only:
            names += [_NAME_SERVER, _NAME_SERVER6]
        for option in self._options:
            for address in _addresses(option.values) if option.name in names else ():
                is_own_server = option.name not in (_ROUTER, _ROUTES) and address in self._vips
                if self._is_gateways(address):
                    yield option.option, self._not_a_vip(address)
                elif is_own_server and not self._listens(self._vips[address], [address]):
                    harm = f"the VIP {address} would answer no DNS queries"
                    yield option.option, f"{harm}; add the line {_ALL_VIPS}"
        for relay in self._files.named("dhcp-relay"):
            for address in _addresses(relay.values[:1]):
                is_shared = relay.file not in self._service.node_files
                if address.version == 4 and self._is_gateways(address) and is_shared:
                    yield relay, self._not_a_vip(address)

    def _fixed_addresses(self) -> _Objections:
        """Refuse a reservation of a VIP or a gateway's address."""
        for option in self._files.named("dhcp-host"):
            for address in _addresses(option.values):
                if address in self._vips or self._is_gateways(address):
                    whose = self._whose(address)
                    yield option, f"{address} is {whose}; reserve another address"

    def _interface_tags(self) -> _Objections:
        """Refuse a card's name as a tag, which a request on a VIP's interface does not have."""
        ranges = list(_ranges(self._files.named("dhcp-range")))
        labels = [label for pool in ranges for label in pool.labels]
        given = {_without_prefix(text) for text in labels if not text.startswith(_TAG_PREFIXES)}
        for option in self._files.options:
            given.update(value[4:] for value in option.values if value.startswith("set:"))
        for segment in self._segments:
            card = segment.port.device
            if card in given or not self._has_dhcp_at_vip(segment):
                continue
            harm = f"requests to the VIP do not have the tag {card}"
            for option in self._tag_users(card):
                yield option, f"{harm}; begin the network's `dhcp-range` with `set:{card}`"
            for pool in ranges:
                if pool.first.version == 4 and card in map(_without_prefix, pool.labels):
                    yield pool.option, f"{harm}; write `set:{card}` instead"

    def _tag_users(self, tag: str) -> list[Option]:
        """Return the options for IPv4 hosts that depend on a tag."""
        forms = {tag, f"!{tag}"}
        ipv4 = [each for each in self._options if not each.name.startswith("option6:")]
        users = [each.option for each in ipv4 if forms & each.tags]
        others = self._files.named("dhcp-host", "dhcp-boot", "dhcp-ignore", "tag-if")
        words = {f"tag:{form}" for form in forms}
        return users + [option for option in others if words.intersection(option.values)]

    def _bindings(self) -> _Objections:
        """Refuse `bind-interfaces` with what this gateway may lack, since dnsmasq would end."""
        node = self._config.nodes[self._node]
        known = ["lo", *self._vips.values(), *self._devices()]
        known += [port.device for port in node.segments.values()]
        known += [link.device for link in node.links.values()]
        for binding in self._files.named("bind-interfaces"):
            for option in self._files.named("interface", "listen-address"):
                if option.name == "interface":
                    has_all = all(_any_match(name, known) for name in option.values)
                else:
                    has_all = all(map(self._is_here, _addresses(option.values)))
                if not has_all:
                    what = f"the {option.name} of {option.place}"
                    harm = f"dnsmasq would not start on a gateway without {what}"
                    yield binding, f"{harm}; write `bind-dynamic` instead"

    def _paths(self) -> _Objections:
        """Refuse the paths that would fail only at a takeover, and what hafw cannot see."""
        for option in self._files.named("dhcp-leasefile", "log-facility", "tftp-root"):
            is_root = option.name == "tftp-root"
            if (is_root and self._files.named("tftp-no-fail")) or "/" not in option.values[0]:
                continue
            directory = option.path if is_root else posixpath.dirname(option.path)
            if not self._view.is_directory(directory):
                yield option, f"the directory for {option.name} does not exist; create it"
        for option in self._files.named("dhcp-leasefile", "dhcp-lease-max"):
            is_usual = posixpath.dirname(option.file) == dnsmasq_file.DIRECTORY
            is_usual = is_usual or option.file == dnsmasq_file.MAIN_FILE
            is_listed = option.file in self._service.files
            if option.file == dnsmasq_file.DEFAULTS_FILE or not (is_usual or is_listed):
                harm = f"hafw would not find {option.name} here when it replicates the leases"
                yield option, f"{harm}; move it to a file in {dnsmasq_file.DIRECTORY}/"
        for option in self._files.named("conf-script"):
            yield option, "hafw cannot check a script's output; save it, and use `conf-file`"

    def _devices(self) -> list[str]:
        """Return the names of this gateway's `devices`, such as tunnels."""
        return [device.on(self._node) for device in self._config.devices.values()]

    def _is_here(self, address: _Address) -> bool:
        """Return True if cluster.yaml gives this gateway an address."""
        is_own = self._owners.get(address) == self._node
        return is_own or address in self._vips or address.is_loopback

    def _is_gateways(self, address: _Address) -> bool:
        """Return True if an address is a gateway's own one."""
        owner = self._owners.get(address)
        return owner is not None and self._config.nodes[owner].role == "gateway"

    def _whose(self, address: _Address) -> str:
        """Return what an address of the cluster is, as words for a message."""
        return f"the address of {self._owners[address]}" if address in self._owners else "a VIP"

    def _not_a_vip(self, address: _Address) -> str:
        """Return the objection to a gateway's own address."""
        vip = "the VIP"
        for segment in self._segments:
            if any(address in own.network for own in segment.port.addresses):
                vip = " ".join([vip, *map(str, segment.vips_of(address.version)[:1])])
        return f"{address} is {self._whose(address)}, and does not fail over; write {vip} instead"


def _segments(config: ClusterConfig, node: str) -> Iterator[_Segment]:
    """Yield a gateway's segments that have VIPs and are not routed."""
    for name, port in config.nodes[node].segments.items():
        vips: dict[_Address, str] = {}
        for group in config.groups.values():
            if node in group.order and name not in config.routed_segments_of(group):
                vips |= dict.fromkeys(group.vips.get(name, ()), group.device(name))
        if vips:
            yield _Segment(name, port, vips)


def _on_segment(pool: _Range, segment: _Segment) -> _Range | None:
    """Return a range with its addresses on a segment, or None if it is for another network."""
    if not segment.vips_of(pool.first.version):
        return None
    interfaces = [segment.port.device, *segment.vips.values()]
    for address in segment.port.addresses:
        if not pool.constructor and pool.first in address.network:
            return pool
        if pool.constructor and address.version == 6 and _any_match(pool.constructor, interfaces):
            base = int(address.network.network_address)
            first, last = (IPv6Address(base | int(end)) for end in (pool.first, pool.last))
            return pool._replace(first=first, last=last)
    return None


def _ranges(options: list[Option]) -> Iterator[_Range]:
    """Yield the ranges from which hosts get their settings. A proxy for PXE gives none."""
    for option in options:
        for index, value in enumerate(option.values):
            if first := next(_addresses([value]), None):
                words = option.values[index + 1 :]
                last = next(_addresses(words[:1]), first)
                if "proxy" not in words and last.version == first.version:
                    first, last = sorted((first, last), key=int)
                    yield _Range(option, option.values[:index], first, last, words)
                break


def _dhcp_options(options: list[Option]) -> Iterator[_DhcpOption]:
    """Yield the plain DHCP options. The words before the number or name are tags."""
    for option in options:
        for index, value in enumerate(option.values):
            if value.startswith(("vendor:", "encap:", "vi-encap:")):
                break
            if re.fullmatch(r"\d+|option6?:.*", value):
                name = value.lower().removeprefix("option:").lstrip("0")
                tags = frozenset(map(_without_prefix, option.values[:index]))
                values = option.values[index + 1 :]
                yield _DhcpOption(option, tags, _OPTION_NAMES.get(name, name), values)
                break


def _addresses(values: Iterable[str]) -> Iterator[_Address]:
    """Yield those of an option's values that are IP addresses."""
    for value in values:
        with suppress(ValueError):
            yield ip_address(value.strip("[]"))


def _without_prefix(tag: str) -> str:
    """Return the name of a tag."""
    return re.sub(r"^(tag|net|set):", "", tag)


def _matches(patterns: Iterable[str], interface: str) -> bool:
    """Return True if an interface has one of these names. dnsmasq ignores what follows a `*`."""
    for pattern in patterns:
        prefix, star, _ = pattern.partition("*")
        if interface.startswith(prefix) if star else interface == pattern:
            return True
    return False


def _any_match(pattern: str, interfaces: Iterable[str]) -> bool:
    """Return True if a name matches one of these interfaces."""
    return any(_matches([pattern], interface) for interface in interfaces)
