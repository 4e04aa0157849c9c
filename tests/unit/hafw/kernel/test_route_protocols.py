"""Each part of hafw finds its routes by their protocol number, and deletes the unwanted ones."""

from hafw.features.roles.routes import PROTOCOL as GROUP_PROTOCOL
from hafw.features.tunnels.rules import PROTOCOL as TUNNEL_PROTOCOL
from hafw.kernel.routes import CONFIGURED_PROTOCOLS
from hafw.kernel.rules import UPLINK_PROTOCOL


def test_no_two_parts_share_a_protocol_number():
    numbers = [GROUP_PROTOCOL, TUNNEL_PROTOCOL, UPLINK_PROTOCOL, *CONFIGURED_PROTOCOLS]
    assert len(set(numbers)) == len(numbers)
