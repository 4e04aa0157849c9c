"""A series of configurations that converts the lab's WAN to `providers` and back."""

from tests.support.config_edits import edited
from tests.support.config_series import START

MAC = "02:00:00:00:05:05"
_OWN_ADDRESSES = {
    "groups.main.vips.wan": ["198.51.100.254"],
    "nodes.gw1.segments.wan.addresses": ["198.51.100.1/24"],
    "nodes.gw2.segments.wan.addresses": ["198.51.100.2/24"],
}
_NO_ADDRESSES = dict.fromkeys(_OWN_ADDRESSES)
_LINE = {"segment": "wan", "mac": MAC}
_FIXED = _NO_ADDRESSES | {
    "providers.cable": _LINE | {"address": "198.51.100.254/24", "router": "198.51.100.10"}
}
_DHCP = _NO_ADDRESSES | {
    "providers.cable": _LINE
    | {"dhcp": True, "delegate": {"lan": 1}, "prefix_length": 56, "group": "main"}
    | {"client_id": "office", "vendor_class": "router", "duid": f"00:03:00:01:{MAC}"}
}
LIVE_PROVIDERS = [
    edited(START, {"groups.main.on_role": [], "damping.losses": 0}, edit)
    for edit in (_OWN_ADDRESSES, _FIXED, _OWN_ADDRESSES, _FIXED, _DHCP, _OWN_ADDRESSES, _DHCP)
]
