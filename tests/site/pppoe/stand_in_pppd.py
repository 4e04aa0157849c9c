"""A stand-in for `pppd file OPTIONS` with the plugin pppoe.so, for kernels without PPP.

It follows pppd(8) and the source of pppd 2.5 in what hafw uses: the options, the timers, the exit
codes, the hook's arguments and environment, and the interface, which exists only during a
session. A tun device takes the place of the kernel's PPP. Of PPP's negotiation it has only the
client's requests, and it logs in by PAP. tests/vm/test_pppoe.py runs the real pppd.
"""

import errno
import fcntl
import os
import select
import socket
import struct
import sys
import time

from tests.site.pppoe import frames
from tests.site.pppoe.frames import ACK, IPCP, LCP, NAK, PAP, REQUEST, Frame

SESSIONS = "/run/thread-self/net/pppoe"
"""The file that hafwd sees as /proc/thread-self/net/pppoe (`tests.site.pppoe.machine`)."""
SESSIONS_HEADER = "Id       Address              Device\n"
OPTION_ERROR, CONNECT_FAILED, NEGOTIATION_FAILED = 2, 8, 10
PEER_DEAD, HANGUP, LOGIN_REFUSED = 15, 16, 19
"""The exit codes of pppd(8)."""
_FLAGS = {
    "nodetach", "nopersist", "noauth", "hide-password", "noccp", "noipdefault", "nodefaultroute",
    "noproxyarp", "usepeerdns", "+ipv6", "noipv6", "lcp-echo-adaptive",
}  # fmt: skip
_WITH_VALUE = {
    "plugin", "ifname", "user", "password", "mtu", "mru", "pppoe-padi-timeout",
    "pppoe-padi-attempts", "pppoe-service", "lcp-restart", "lcp-max-configure",
    "lcp-max-terminate", "lcp-echo-interval", "lcp-echo-failure", "set", "ip-up-script",
    "ip-down-script",
}  # fmt: skip
_TUNSETIFF, _TUNSETLINK = 0x400454CA, 0x400454CD
_TUN_WITHOUT_HEADER = 0x1001
_ARPHRD_PPP = 512
_SIOCSIFFLAGS, _SIOCSIFADDR, _SIOCSIFDSTADDR, _SIOCSIFMTU = 0x8914, 0x8916, 0x8918, 0x8922
_UP_WITHOUT_ARP = 0x1081


class EndedError(Exception):
    """The exit code and the message with which pppd ends."""


def split_words(text):
    """Return the words of a file of options (pppd(8), OPTIONS FILES)."""
    words = []
    word = None
    is_quoted = False
    characters = iter(text + "\n")
    for character in characters:
        if character == "\\":
            word = (word or "") + next(characters)
        elif character == '"':
            word = word or ""
            is_quoted = not is_quoted
        elif character == "#" and word is None:
            while next(characters) != "\n":
                pass
        elif is_quoted or not character.isspace():
            word = (word or "") + character
        elif word is not None:
            words.append(word)
            word = None
    return words


def parse_options(text):
    """Return the options by name. One that the stand-in does not know ends it."""
    options = {}
    words = iter(split_words(text))
    for word in words:
        if word.startswith("nic-"):
            options["nic"] = word.removeprefix("nic-")
        elif word in _WITH_VALUE:
            options[word] = next(words)
        elif word in _FLAGS:
            options[word] = ""
        else:
            raise EndedError(OPTION_ERROR, f"the stand-in for pppd lacks the option {word}")
    return options


def say(text):
    os.write(2, f"{time.monotonic():.3f} {text}\n".encode())


class Client:
    """One dial and its session. Each method raises EndedError when pppd would exit."""

    def __init__(self, options):
        self._options = options
        self._sockets = []
        for kind in (frames.DISCOVERY, frames.SESSION):
            self._sockets.append(socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0))
            self._sockets[-1].bind((options["nic"], kind))
        self._mac = self._sockets[0].getsockname()[4]
        self._peer = frames.BROADCAST
        self._session = 0
        self._tun = -1
        self._router = b""
        self._has_traffic = False
        self._unanswered = 0

    def run(self):
        self._discover()
        try:
            self._list_session()
            self._create_interface()
            self._configure(self._negotiate())
            self._forward()
        finally:
            self._send_discovery(frames.PADT, {})

    def _number(self, option):
        return int(self._options[option])

    def _discover(self):
        tags = {
            frames.SERVICE_NAME: self._options.get("pppoe-service", "").encode(),
            frames.HOST_UNIQ: os.getpid().to_bytes(4, sys.byteorder),
        }
        self._peer = self._await_offer(frames.PADI, frames.PADO, tags).source
        self._session = self._await_offer(frames.PADR, frames.PADS, tags).session
        say(f"PPP session is {self._session}")

    def _await_offer(self, code, answer, tags):
        """Send a request of the discovery until it is answered. The wait doubles each time."""
        for attempt in range(self._number("pppoe-padi-attempts")):
            self._send_discovery(code, tags)
            for frame in self._receive(self._number("pppoe-padi-timeout") << attempt):
                is_answer = frame.kind == frames.DISCOVERY and frame.code == answer
                if is_answer and frame.tags.get(frames.HOST_UNIQ) == tags[frames.HOST_UNIQ]:
                    return frame
        raise EndedError(CONNECT_FAILED, "Unable to complete PPPoE Discovery")

    def _list_session(self):
        """List the session as the kernel does, until this process ends in whatever way."""
        table = os.open(SESSIONS, os.O_WRONLY)
        fcntl.flock(table, fcntl.LOCK_EX)  # The previous session's entry has to go first.
        number = socket.htons(self._session)
        entry = f"{number:08X} {self._peer.hex(':')} {self._options['nic']:>8}"
        os.pwrite(table, f"{entry}\n".encode(), len(SESSIONS_HEADER))
        lifeline, held = os.pipe()
        if os.fork():
            os.close(table)
            return
        os.setsid()
        os.close(held)
        os.closerange(3, table)  # These are the sockets, and the lock that shows that pppd runs.
        os.read(lifeline, 1)
        os.ftruncate(table, len(SESSIONS_HEADER))
        os._exit(0)

    def _create_interface(self):
        self._tun = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(self._tun, _TUNSETIFF, self._request(struct.pack("H", _TUN_WITHOUT_HEADER)))
        fcntl.ioctl(self._tun, _TUNSETLINK, _ARPHRD_PPP)

    def _request(self, value):
        """Return a struct ifreq for the PPP interface."""
        return struct.pack("16s24s", self._options["ifname"].encode(), value)

    def _negotiate(self):
        """Open the link, log in, and return the options of IPCP that the provider has assigned."""
        self._ask(LCP, frames.pack_options({frames.MRU: self._number("mru").to_bytes(2)}))
        login = frames.login(self._options["user"], self._options["password"])
        if self._ask(PAP, login).message != (PAP, ACK):
            raise EndedError(LOGIN_REFUSED, "PAP authentication failed")
        wanted = {frames.ADDRESS: bytes(4)}
        if "usepeerdns" in self._options:
            wanted[frames.NAME_SERVER] = bytes(4)
        while (answer := self._ask(IPCP, frames.pack_options(wanted))).message == (IPCP, NAK):
            wanted |= frames.unpack_options(answer.body)
        return wanted

    def _ask(self, protocol, body):
        for _ in range(self._number("lcp-max-configure")):
            self._send(frames.control_payload(protocol, REQUEST, body))
            for frame in self._receive(self._number("lcp-restart")):
                if frame.message in ((protocol, ACK), (protocol, NAK)):
                    return frame
        raise EndedError(NEGOTIATION_FAILED, "timeout sending Config-Requests")

    def _configure(self, assigned):
        """Give the interface its addresses, set it up, and start the hook."""
        options = self._options
        mtu = min(self._number("mtu"), frames.MTU)
        inet = struct.pack("H2x", socket.AF_INET)
        with socket.socket() as control:
            for request, value in (
                (_SIOCSIFMTU, struct.pack("i", mtu)),
                (_SIOCSIFADDR, inet + assigned[frames.ADDRESS]),
                (_SIOCSIFDSTADDR, inet + self._router),
                (_SIOCSIFFLAGS, struct.pack("H", _UP_WITHOUT_ARP)),
            ):
                fcntl.ioctl(control, request, self._request(value))
        if "+ipv6" in options:
            link_local = socket.inet_pton(socket.AF_INET6, "fe80::")[:8] + os.urandom(8)
            index = socket.if_nametoindex(options["ifname"])
            with socket.socket(socket.AF_INET6) as control:
                fcntl.ioctl(control, _SIOCSIFADDR, struct.pack("16sIi", link_local, 128, index))
        self._start_hook(assigned)

    def _start_hook(self, assigned):
        options = self._options
        local, remote = map(socket.inet_ntoa, (assigned[frames.ADDRESS], self._router))
        name, _, value = options["set"].partition("=")
        environment = {
            "DEVICE": options["nic"], "IFNAME": options["ifname"], "IPLOCAL": local,
            "IPREMOTE": remote, "MACREMOTE": self._peer.hex(":").upper(), "ORIG_UID": "0",
            "PPPD_PID": str(os.getpid()), "PPPLOGNAME": "root", name: value,
        }  # fmt: skip
        if server := assigned.get(frames.NAME_SERVER):
            environment |= {"DNS1": socket.inet_ntoa(server), "USEPEERDNS": "1"}
        hook = options["ip-up-script"]
        arguments = [hook, options["ifname"], options["nic"], "0", local, remote]
        # As with pppd, the hook must not inherit the lock by which hafwd knows that pppd runs.
        closed = [(os.POSIX_SPAWN_CLOSE, fd) for fd in range(3, 10)]
        os.posix_spawn(hook, arguments, environment, file_actions=closed, setsid=True)
        say(f"local IP address {local}")

    def _forward(self):
        """Carry packets, and send echo requests as LcpSendEchoRequest does."""
        while True:
            if self._unanswered >= self._number("lcp-echo-failure"):
                raise EndedError(PEER_DEAD, f"No response to {self._unanswered} echo-requests")
            if self._has_traffic and "lcp-echo-adaptive" in self._options:
                self._unanswered = 0
            else:
                self._send(frames.control_payload(LCP, frames.ECHO_REQUEST, bytes(4)))
                self._unanswered += 1
            self._has_traffic = False
            for frame in self._receive(self._number("lcp-echo-interval")):
                if frame.message == (LCP, frames.ECHO_REPLY):
                    self._unanswered = 0

    def _receive(self, for_s):
        """Carry packets for a while, and yield the frames that may answer a request."""
        until = time.monotonic() + for_s
        sources = [*self._sockets, self._tun] if self._session else self._sockets[:1]
        while (left_s := until - time.monotonic()) > 0:
            for source in select.select(sources, [], [], left_s)[0]:
                if source == self._tun:
                    self._send(frames.ip_payload(os.read(self._tun, frames.FRAME_BYTES_MAX)))
                elif (frame := self._read(source)) and not self._take(frame):
                    yield frame

    def _read(self, source):
        """Return the next frame if it is for this client."""
        try:
            frame = Frame(source.recv(frames.FRAME_BYTES_MAX))
        except OSError as error:  # The kernel ends the sessions of an interface that goes down.
            raise EndedError(HANGUP if self._session else CONNECT_FAILED, error.strerror) from None
        if self._session and (frame.source, frame.session) != (self._peer, self._session):
            return None
        return frame if frame.target == self._mac else None

    def _take(self, frame):
        """Handle a frame that answers nothing, and return True if it was one."""
        if not self._session:
            return False
        if frame.kind == frames.DISCOVERY:
            if frame.code == frames.PADT:
                raise EndedError(HANGUP, "Modem hangup")
        elif frame.protocol in frames.IP_PROTOCOLS.values():
            self._has_traffic = True
            try:
                os.write(self._tun, frame.packet)
            except OSError as error:
                if error.errno != errno.EIO:  # The interface is not up yet.
                    raise
        elif frame.message == (LCP, frames.ECHO_REQUEST):
            self._send(frames.control_payload(LCP, frames.ECHO_REPLY, bytes(4)))
        elif frame.message == (IPCP, REQUEST):
            self._router = frames.unpack_options(frame.body)[frames.ADDRESS]
            self._send(frames.control_payload(IPCP, ACK, frame.body))
        else:
            return False
        return True

    def _send_discovery(self, code, tags):
        frame = frames.discovery_frame(self._peer, self._mac, code, self._session, tags)
        _send_frame(self._sockets[0], frame)

    def _send(self, payload):
        frame = frames.session_frame(self._peer, self._mac, self._session, payload)
        _send_frame(self._sockets[1], frame)


def _send_frame(sender, frame):
    """Send a frame, which a closed gate or a missing carrier may refuse."""
    try:
        sender.send(frame)
    except OSError as error:
        if error.errno in (errno.ENETDOWN, errno.ENXIO):
            raise EndedError(HANGUP, error.strerror) from None
        if error.errno != errno.ENOBUFS:
            raise


def main():
    _, _, file = sys.argv
    try:
        with open(file) as opened:
            options = parse_options(opened.read())
        if options["nic"] not in dict(socket.if_nameindex()).values():
            raise EndedError(OPTION_ERROR, f"unrecognized option 'nic-{options['nic']}'")
        Client(options).run()
    except EndedError as ended:
        code, message = ended.args
        say(message)
        sys.exit(code)


if __name__ == "__main__":
    main()
