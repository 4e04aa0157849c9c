"""Two clusters whose witness is a host on the LAN."""

import re

from tests.support.own_lab import FOLDER

TWO_PORTS = (FOLDER / "small-office.yaml").read_text()
_OVER_IPV6 = re.sub(r"address: 192\.0\.2\.(\d)/24", r'address: "2001:db8:1::\1/64"', TWO_PORTS)
WITH_CABLE = re.sub(
    r"( +)sync0: .*::([12])/64.*\n",
    r"\1cable: {device: cable0, address: 10.99.0.\2/30}\n\g<0>",
    _OVER_IPV6.replace("10.0.255.", "198.51.100."),
)
"""A cable connects the gateways, and the link on the LAN uses IPv6."""
