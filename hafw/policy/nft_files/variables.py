"""The nft variables, such as ``$lan_in``, that hafw defines for a policy's nft files. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from difflib import get_close_matches

from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.schema.nft_text import Line, NftText


def definitions(site: GatewayView, text: NftText) -> Iterator[Line]:
    """Yield a `define` line for each hafw variable that the nft text uses but does not define.

    Raises ConfigError for an unknown variable.
    """
    own = set(re.findall(r"\b(?:re)?define\s+([\w./-]+)", text.code))
    known = {name.replace("-", "_"): value for name, value in _variables(site, text.code)}
    for line in text.lines:
        for used in re.finditer(r"\$([\w./-]+)", line.code):
            if (name := used[1]) in own:
                continue
            if name not in known:
                close = get_close_matches(name, [*known, *own], n=1)
                hint = f"did you mean ${close[0]}?" if close else None
                raise line.error(used.start() + 1, f"${name} is not defined on {site.name}", hint)
            own.add(name)
            yield line._replace(text=f"define {name} = {known[name]}")


def as_set(values: Iterable[object]) -> str:
    """Format values as an nft set, or a single value by itself for places where nft takes no
    set.
    """
    words = sorted({str(value) for value in values})
    return words[0] if len(words) == 1 else f"{{ {', '.join(words)} }}"


def _devices(names: Iterable[str]) -> str:
    """Format interface names as an nft set. nft has no empty set, so none becomes the impossible
    name "/".
    """
    return as_set([f'"{name}"' for name in names] or ['"/"'])


def _variables(site: GatewayView, code: str) -> Iterator[tuple[str, str]]:
    """Yield the name and value of every variable that hafw offers to nft files.

    Zones come after segments, so a zone overrides a segment of the same name.
    """
    for place in site.zone_places("any"):
        yield f"{place}_in", _devices([site.egress_device(place), *site.virtual_devices(place)])
        yield f"{place}_out", _devices([site.egress_device(place)])
    for zone in ("any", *site.policy.zones):
        yield f"{zone}_in", _devices(site.incoming(zone))
        yield f"{zone}_out", _devices(site.outgoing(zone))
    for family in (4, 6):
        yield f"vips{family}", as_set(site.all_vips(family))
        for segment in site.segments:
            if vips := [vip for vip in site.vips_on([segment]) if vip.version == family]:
                yield f"{segment}_vip{family}", str(vips[0])
                yield f"{segment}_vips{family}", as_set(vips)
            if networks := [net for net in site.networks(segment) if net.version == family]:
                yield f"{segment}_net{family}", as_set(networks)
        for name, addresses in site.policy.addresses.items():
            if not addresses.live and "$list_" in code:
                texts = [text for text in addresses.texts() if (":" in text) == (family == 6)]
                yield f"list_{name}{family}", f"{{ {', '.join(texts)} }}"
