"""A stand-in for a provider's access concentrator, which allows one PPPoE session at a time.

Its arguments are the interface, the provider's address, and the customer's user name and password.
It passes the session's packets through the tap device `DEVICE`, which must exist. Its input has
the commands `assign ADDRESS`, for the next session, and `hangup`.
"""

import fcntl
import os
import select
import socket
import struct
import sys
import time
from contextlib import suppress

from tests.site.pppoe import frames
from tests.site.pppoe.frames import ACK, IPCP, LCP, NAK, PAP, REQUEST, Frame

DEVICE = "subscriber"
"""It is a tap device, because ISC's dhcpd serves only Ethernet."""
DEVICE_MAC = "02:70:70:70:6f:65"
ECHO_S = 1
SILENCE_S = 8
"""After this long without a frame, a session ends. No failover may wait for that."""
_TUNSETIFF = 0x400454CA
_TAP_WITHOUT_HEADER = 0x1002
_ETHERTYPES = {4: b"\x08\x00", 6: b"\x86\xdd"}
_MACS = bytes.fromhex(DEVICE_MAC.replace(":", "") + "020000000001")


def say(text):
    sys.stdout.write(f"{time.monotonic():.3f} {text}\n")
    sys.stdout.flush()


class Concentrator:
    """The provider's end of the protocols. `send` takes a frame, and `deliver` an IP packet."""

    def __init__(self, mac, router, login, send, deliver):
        self.next_address = ""
        self._mac = mac
        self._router = socket.inet_aton(router)
        self._login = login
        self._send_frame = send
        self._deliver = deliver
        self._number = 0
        self._customer = b""
        """The MAC that has the session, if there is one."""
        self._address = ""
        self._is_open = False
        self._heard_at = 0.0

    def receive(self, frame, *, now):
        is_of_session = (frame.source, frame.session) == (self._customer, self._number)
        if frame.target not in (self._mac, frames.BROADCAST):
            return
        if frame.code in (frames.PADI, frames.PADR):
            self._answer_dial(frame, now)
        elif is_of_session and frame.code == frames.PADT:
            self._end("PADT")
        elif is_of_session and frame.kind == frames.SESSION:
            self._heard_at = now
            if frame.protocol not in frames.IP_PROTOCOLS.values():
                self._answer_control(frame)
            elif self._is_open:
                self._deliver(frame.packet)

    def send_packet(self, packet):
        if self._is_open:
            self._send(frames.ip_payload(packet))

    def tick(self, *, now):
        if self._customer and now - self._heard_at >= SILENCE_S:
            self._end("silence")
        elif self._customer:
            self._send(frames.control_payload(LCP, frames.ECHO_REQUEST, bytes(4)))

    def hang_up(self):
        if self._customer:
            self._send_discovery(self._customer, frames.PADT, self._number, {})
            self._end("the provider")

    def _answer_dial(self, frame, now):
        if self._customer:  # rp-pppoe's server is silent too while it has no free session.
            say(f"a dial is ignored during session {self._number}")
        elif frame.code == frames.PADI:
            tags = frame.tags | {frames.AC_NAME: b"stand-in"}
            self._send_discovery(frame.source, frames.PADO, 0, tags)
        else:
            self._number += 1
            self._customer = frame.source
            self._address = ""
            self._heard_at = now
            self._send_discovery(frame.source, frames.PADS, self._number, frame.tags)

    def _answer_control(self, frame):
        if frame.message == (LCP, REQUEST):
            self._send(frames.control_payload(LCP, ACK, frame.body))
        elif frame.message == (LCP, frames.ECHO_REQUEST):
            self._send(frames.control_payload(LCP, frames.ECHO_REPLY, bytes(4)))
        elif frame.message == (PAP, REQUEST):
            self._address = self.next_address if frame.body == self._login else ""
            self._send(frames.control_payload(PAP, ACK if self._address else NAK, b"\0"))
        elif frame.message == (IPCP, REQUEST) and self._address:
            self._assign(frames.unpack_options(frame.body))

    def _assign(self, asked):
        values = {
            frames.ADDRESS: socket.inet_aton(self._address),
            frames.NAME_SERVER: self._router,
        }
        assigned = {option: values[option] for option in asked}
        if asked != assigned:
            self._send(frames.control_payload(IPCP, NAK, frames.pack_options(assigned)))
            return
        own = frames.pack_options({frames.ADDRESS: self._router})
        self._send(frames.control_payload(IPCP, REQUEST, own))
        self._send(frames.control_payload(IPCP, ACK, frames.pack_options(assigned)))
        self._is_open = True
        say(f"session {self._number} has {self._address}")

    def _end(self, cause):
        say(f"session {self._number} is ended by {cause}")
        self._customer = b""
        self._is_open = False

    def _send_discovery(self, target, code, session, tags):
        self._send_frame(frames.discovery_frame(target, self._mac, code, session, tags))

    def _send(self, payload):
        self._send_frame(frames.session_frame(self._customer, self._mac, self._number, payload))


def main():
    interface, router, user, password = sys.argv[1:]
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), _TAP_WITHOUT_HEADER))
    ports = []
    for kind in (frames.DISCOVERY, frames.SESSION):
        ports.append(socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0))
        ports[-1].bind((interface, kind))

    def send(frame):
        with suppress(OSError):  # The switch may be off.
            ports[0].send(frame)

    def deliver(packet):
        os.write(tap, _MACS + _ETHERTYPES[packet[0] >> 4] + packet)

    mac = ports[0].getsockname()[4]
    concentrator = Concentrator(mac, router, frames.login(user, password), send, deliver)
    tick_at = 0.0
    while True:
        ready, _, _ = select.select([0, *ports, tap], [], [], ECHO_S)
        now = time.monotonic()
        for source in ready:
            if source == tap:
                concentrator.send_packet(os.read(tap, frames.FRAME_BYTES_MAX)[14:])
            elif source in ports:
                concentrator.receive(Frame(source.recv(frames.FRAME_BYTES_MAX)), now=now)
            elif not _obey(concentrator, os.read(0, 4096).decode()):
                return
        if now >= tick_at:
            tick_at = now + ECHO_S
            concentrator.tick(now=now)


def _obey(concentrator, commands):
    """Carry out some lines of input. Return False at its end."""
    for command in commands.splitlines():
        say(command)
        if command == "hangup":
            concentrator.hang_up()
        else:
            concentrator.next_address = command.removeprefix("assign ")
    return bool(commands)


if __name__ == "__main__":
    main()
