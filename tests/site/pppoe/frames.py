"""The frames of PPPoE (RFC 2516) and of PPP (RFC 1661) that the two stand-ins exchange. Pure.

The stand-in for pppd starts during an outage, so this module imports almost nothing.
"""

import struct

DISCOVERY, SESSION = 0x8863, 0x8864
DATA, PADO, PADI, PADR, PADS, PADT = 0x00, 0x07, 0x09, 0x19, 0x65, 0xA7
SERVICE_NAME, AC_NAME, HOST_UNIQ = 0x0101, 0x0102, 0x0103
IP_PROTOCOLS = {4: 0x0021, 6: 0x0057}
LCP, PAP, IPCP = 0xC021, 0xC023, 0x8021
REQUEST, ACK, NAK, TERMINATE, ECHO_REQUEST, ECHO_REPLY = 1, 2, 3, 5, 9, 10
MRU, ADDRESS, NAME_SERVER = 1, 3, 129
"""The options of LCP and IPCP."""
MTU = 1492
BROADCAST = b"\xff" * 6
FRAME_BYTES_MAX = 2048
_HEADER = struct.Struct("!6s6sHBBHH")
_VERSION_AND_TYPE = 0x11


class Frame:
    """A received frame of either stage."""

    def __init__(self, data):
        fields = _HEADER.unpack_from(data)
        self.target, self.source, self.kind, _, self.code, self.session, length = fields
        self.payload = data[_HEADER.size : _HEADER.size + length]

    @property
    def tags(self):
        """The tags of a discovery frame."""
        tags = {}
        rest = self.payload
        while rest:
            tag, length = struct.unpack_from("!HH", rest)
            tags[tag] = rest[4 : 4 + length]
            rest = rest[4 + length :]
        return tags

    @property
    def protocol(self):
        return int.from_bytes(self.payload[:2])

    @property
    def packet(self):
        """The IP packet of a session frame."""
        return self.payload[2:]

    @property
    def message(self):
        """The protocol and the code of a control message."""
        return self.protocol, self.payload[2]

    @property
    def body(self):
        """The data of a control message."""
        return self.payload[6:]


def discovery_frame(target, source, code, session, tags):
    payload = b"".join(struct.pack("!HH", tag, len(value)) + value for tag, value in tags.items())
    fields = DISCOVERY, _VERSION_AND_TYPE, code, session, len(payload)
    return _HEADER.pack(target, source, *fields) + payload


def session_frame(target, source, session, payload):
    fields = SESSION, _VERSION_AND_TYPE, DATA, session, len(payload)
    return _HEADER.pack(target, source, *fields) + payload


def ip_payload(packet):
    return IP_PROTOCOLS[packet[0] >> 4].to_bytes(2) + packet


def control_payload(protocol, code, body=b""):
    return struct.pack("!HBBH", protocol, code, 1, 4 + len(body)) + body


def pack_options(options):
    return b"".join(bytes([kind, 2 + len(value)]) + value for kind, value in options.items())


def unpack_options(body):
    options = {}
    while body:
        options[body[0]] = body[2 : body[1]]
        body = body[body[1] :]
    return options


def login(user, password):
    """Return the data of PAP's request (RFC 1334, section 2.2.1)."""
    return b"".join(bytes([len(word)]) + word for word in (user.encode(), password.encode()))
