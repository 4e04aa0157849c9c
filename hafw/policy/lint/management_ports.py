"""Find rules that lead to the BACKUP's services on its management port. Pure.

cluster.yaml does not have the gateways' addresses on `devices`. The ACTIVE gateway therefore
forwards to them as to any other host, and the BACKUP takes the sender for a neighbour.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product

from hafw.policy.lint.gap import Gap
from hafw.policy.lint.samples import RuleSampler, SamplePacket


def exposed_management_ports(sampler: RuleSampler) -> Iterator[Gap]:
    """Yield a gap for each rule that gives senders more rights on the BACKUP than here."""
    site = sampler.site
    if not (site.other_gateways(4) or site.other_gateways(6)):
        return
    ports = [name for name, device in site.cluster.devices.items() if device.group is None]
    senders = dict.fromkeys(map(sampler.zone_of, site.zone_places("any")))
    for port, sender in product(ports, senders):
        zone = sampler.zone_of(port)
        for number in _exposing_rules(sampler, sender, port):
            yield Gap(
                (f"rules.{number}",),
                f"rules.{number} also reaches the BACKUP's address on {port}, where its senders "
                f"get the rights of zone {zone}. Add the gateways' addresses on {port} to its "
                "except_destination",
            )


def _exposing_rules(sampler: RuleSampler, sender: str, port: str) -> Iterator[int]:
    """Yield the rules that forward a zone to the whole network of a management port, with a
    service that the gateways offer only there.
    """
    rules = sampler.site.policy.rules

    def accepts(packet: SamplePacket) -> bool:
        number = sampler.deciding_rule(packet)
        return number is not None and rules[number].action == "accept"

    zone = sampler.zone_of(port)
    forwarding = sampler.rules_between(sender, zone)
    local = sampler.rules_between(zone, "self")
    for (number, rule), (_, own), family in product(forwarding, local, (4, 6)):
        sampler.spend()
        if rule.action != "accept" or rule.destination or rule.except_destination:
            continue
        # The BACKUP drops the sources of segments as spoofed, so only other addresses count.
        remote = sampler.hosts(port, family)
        only = rule.source, own.source
        excepted = rule.except_source, own.except_source
        source = next(sampler.addresses(remote, family, only, excepted), None)
        if source is None:
            continue
        for service in sampler.ports([rule, own]):
            packet = SamplePacket(sender, zone, family, source, remote[0][0], service)
            on_active = packet._replace(to_zone="self")
            on_backup = on_active._replace(from_zone=zone)
            is_forwarded = sampler.deciding_rule(packet, rule) == number
            if is_forwarded and accepts(on_backup) and not accepts(on_active):
                yield number
