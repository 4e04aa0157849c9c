"""The rules of table hafw_policy for `clamp_mss`. Pure.

``rt mtu`` is the smaller MTU of the packet's route and of the route back to its source. The kernel
looks the latter up without a mark (nft_rt.c: get_tcpmss), and so misses the uplink on which a SYN
has arrived. hafwd therefore keeps the uplinks' MTUs in a set (`hafw.features.uplinks.routing`).
There is a rule for each common MTU, because nft 1.0.6 cannot take a TCP option from a map.

The kernel only ever lowers the MSS (nft_exthdr.c: nft_exthdr_tcp_set_eval).
"""

from __future__ import annotations

from hafw.policy.compiler.event_masks import CHAIN as TCP_ENDS
from hafw.policy.compiler.expressions import (
    Expression,
    TableWriter,
    family_is,
    iifname,
    in_set,
    jump,
    oifname,
    one_of,
    tcp_flags,
)
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.names import UPLINK_MTU_SET, UPLINK_MTU_SHIFT, UPLINK_MTUS

_HEADER_BYTES = {4: 40, 6: 60}


def add_mss_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the rules that clamp the MSS of forwarded SYN packets to the MTU in both directions."""
    syn = tcp_flags(("syn",), (), "!=")
    table.rule(TCP_ENDS, syn, _lower_mss({"rt": {"key": "mtu"}}), comment="clamp_mss")
    devices = {
        device
        for uplink in site.policy.uplinks.values()
        if site.has(uplink.segment)
        for device in (site.egress_device(uplink.segment), *site.virtual_devices(uplink.segment))
    }
    if not devices:
        return
    # The flag exempts the elements from the comparison of the ruleset.
    table.set(UPLINK_MTU_SET, "mark", [], flags=["timeout"])
    from_uplink = iifname(one_of(sorted(devices)))
    uplink_bits = {"&": [{"ct": {"key": "mark"}}, site.names.uplink_mask]}
    for family, header_bytes in _HEADER_BYTES.items():
        chain = f"uplink_mss{family}"
        table.chain(chain)
        table.rule(TCP_ENDS, syn, family_is(family), from_uplink, jump(chain), comment="clamp_mss")
        for mtu in UPLINK_MTUS:
            has_mtu = in_set({"|": [uplink_bits, mtu << UPLINK_MTU_SHIFT]}, UPLINK_MTU_SET)
            table.rule(chain, has_mtu, _lower_mss(mtu - header_bytes), comment="clamp_mss")


def add_default_mss_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the rules that clamp the MSS on tunnels and lines, unless `clamp_mss` is false.

    cluster.yaml does not tell which of its `devices` are tunnels, and the others take no harm.
    The route back may be another line's, so arriving packets are also clamped to the line's `mtu`.
    """
    if "clamp_mss" in site.policy.model_fields_set and not site.policy.clamp_mss:
        return
    syn = tcp_flags(("syn",), (), "!=")
    to_route = _lower_mss({"rt": {"key": "mtu"}})
    for name, config in site.cluster.devices.items():
        if name not in site.cluster.providers and not site.policy.clamp_mss:
            device = config.on(site.name)
            for way in (oifname(device), iifname(device)):
                table.rule(TCP_ENDS, syn, way, to_route, comment="MSS of a tunnel")
    for name, provider in site.providers.items():
        device = site.egress_device(name)
        if provider.dhcp and not site.policy.clamp_mss:  # Its lease may name a smaller MTU.
            for way in (oifname(device), iifname(device)):
                table.rule(TCP_ENDS, syn, way, to_route, comment="MSS of a lease")
        if provider.pppoe is None:
            continue
        for way in (oifname(device), iifname(device)):
            table.rule(TCP_ENDS, syn, way, to_route, comment="MSS of PPPoE")
        for family, header_bytes in _HEADER_BYTES.items():
            to_line = _lower_mss(provider.pppoe.mtu - header_bytes)
            arriving = family_is(family), iifname(device)
            table.rule(TCP_ENDS, syn, *arriving, to_line, comment="MSS of PPPoE")


def _lower_mss(value: Expression | int) -> Expression:
    """Return the statement that lowers the MSS option to a value."""
    return {"mangle": {"key": {"tcp option": {"name": "maxseg", "field": "size"}}, "value": value}}
