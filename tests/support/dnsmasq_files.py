"""Files for dnsmasq in a temporary directory, and the options that old routers have."""

from hafw.features.services import dnsmasq_file
from hafw.features.services.dnsmasq_rules import dnsmasq_objections
from hafw.features.services.file_view import FileView
from tests.support.config_edits import edited

RANGE = "dhcp-range=192.0.2.100,192.0.2.199,12h"
TAGGED = "dhcp-range=set:lan,192.0.2.100,192.0.2.199,12h"
ROUTER = "dhcp-option=3,192.0.2.254"
SERVER = "dhcp-option=option:dns-server,192.0.2.254"
VIPS = "interface=hv*"
BOTH = "interface=lan0\nlisten-address=192.0.2.254"

WORKING = {
    "the guide": f"{VIPS}\nbind-dynamic\n{RANGE}",
    "bound": f"{VIPS}\nbind-interfaces\n{RANGE}",
    "the VIP alone": f"listen-address=127.0.0.1,192.0.2.254\nbind-interfaces\n{RANGE}",
    "everywhere, with options": f"{RANGE}\n{ROUTER}\n{SERVER}",
    "tags": f"{BOTH}\n{TAGGED}\ndhcp-option=tag:lan,3,192.0.2.254\ndhcp-option=lan,6,192.0.2.254",
    "the card is excepted": f"except-interface=lan0\n{RANGE}",
    "no DHCP on the card": f"no-dhcp-interface=lan*\n{RANGE}",
    "up to the VIP": f"{VIPS}\ndhcp-range=192.0.2.100,192.0.2.254,255.255.255.0",
    "this machine": f"{VIPS}\n{RANGE}\ndhcp-option=6,0.0.0.0",
    "text after the star": f"interface=hv*-dmz\n{RANGE}",
    "as Windows saves it": f'interface = "hv*" # lan0\r\n\t{RANGE}\r\n#interface=lan0\r\n',
}
HARMFUL = {
    "the card": (f"{RANGE}\ninterface=lan0", 2, "as their router; write `interface=hv*`"),
    "no interface": (RANGE, 1, "as their router; add the line `interface=hv*`"),
    "the card too": (f"{VIPS}\ninterface=lo,lan*\n{RANGE}", 2, "as their router"),
    "own address": (f"listen-address=192.0.2.1\n{RANGE}", 1, "write the VIP 192.0.2.254"),
    "only the router": (f"{RANGE}\n{ROUTER}", 1, "as their name server"),
    "another tag": (f"{TAGGED}\ndhcp-option=tag:x,3,192.0.2.254\n{SERVER}", 1, "their router"),
    "a vendor's": (f"{RANGE}\ndhcp-option=vendor:x,3,192.0.2.254\n{SERVER}", 1, "their router"),
    "this machine": (f"{RANGE}\n{ROUTER}\ndhcp-option=6,0.0.0.0", 1, "as their name server"),
    "no DNS at the VIP": (f"interface=lan0\n{RANGE}\n{ROUTER}\n{SERVER}", 1, "no DNS queries"),
    "another interface": (f"interface=eth7\n{RANGE}", 2, "ignores hv1-lan"),
    "no netmask": (f"{VIPS}\ndhcp-range=192.0.2.100,192.0.2.254,12h", 2, "add 255.255.255.0"),
    "a gateway as router": (f"{VIPS}\n{RANGE}\ndhcp-option=3,192.0.2.2", 3, "address of gw2"),
    "the card as a tag": (
        f"{VIPS}\ndhcp-range=tag:lan0,192.0.2.100,192.0.2.199",
        2,
        "write `set:lan0`",
    ),
    "a gateway in the range": (f"{VIPS}\ndhcp-range=192.0.2.2,192.0.2.1", 2, "range without it"),
    "bound to the other gateway": (
        f"{VIPS}\nbind-interfaces\nlisten-address=2001:db8:1::2\n{RANGE}",
        2,
        "write `bind-dynamic`",
    ),
}
"""Files with which a host gets no service or a wrong one, each with the line and the message."""


def use_directory(monkeypatch, directory):
    """Make dnsmasq's files those of a directory, and return the main file."""
    for name in ("MAIN_FILE", "DIRECTORY", "DEFAULTS_FILE", "HOSTS_FILE"):
        monkeypatch.setattr(dnsmasq_file, name, str(directory / name.lower()))
    (directory / "directory").mkdir()
    return directory / "main_file"


def objections(main_file, text, **keys):
    """Return gw1's objections in the lab's cluster, for a listed main file with a text."""
    config = edited({"services.dns": {"unit": "dnsmasq", "files": [str(main_file)]} | keys})
    view = FileView({str(main_file): text.encode()})
    return dnsmasq_objections(config, "gw1", config.services["dns"], view)
