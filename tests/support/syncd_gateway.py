"""One gateway of a `syncd_world`: its namespace, its syncd and a fake leased."""

import itertools
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from signal import SIGSTOP, SIGTERM

from hafw.base.flow import SENTINELS
from hafw.base.human import make_epoch
from hafw.base.ipc.messages import (
    DATAGRAM_BYTES_MAX,
    NearlySynced,
    NewEpochRequest,
    PositionReply,
    PositionRequest,
    RestAllowed,
    Rivals,
    RoleChange,
    StatusRequest,
    SyncBeacon,
    SyncdStatus,
    decode_leased,
    decode_syncd,
    encode,
)
from hafw.base.paths import NodePaths
from hafw.kernel.netns import entered
from hafw.lab.timeouts import wait_until
from sync.conntrack.requests import build_create, build_delete, build_update
from sync.conntrack.sockets import RequestSocket
from tests.support.inherited_config import start_given
from tests.support.network import inside
from tests.support.waiting import wait_for

SENTINEL_SOURCES = {f"src={ip_address(key.orig.src)}" for key in SENTINELS.values()}
_numbers = itertools.count()
ROOT = Path(__file__).resolve().parents[2]


def epoch(counter, node_id):
    return make_epoch(1, counter, node_id)


class Gateway:
    """One node: its namespace, its syncd and a fake leased that the test controls."""

    def __init__(self, number, space, config, environment):
        self.number = number
        self.name = f"gw{number}"
        self.space = space
        self.paths = NodePaths(self.name)
        self._config = config
        self.environment = environment
        self.program = "sync.daemon"
        self.process: subprocess.Popen[bytes] | None = None
        self.log = self.paths.run / "syncd.log"
        self.role: RoleChange | None = None
        self._other_roles: dict[int, RoleChange] = {}
        self.rivals: frozenset[int] = frozenset()
        self.allows_rest = True
        self.beacons: list[SyncBeacon] = []
        self.heard_at: list[float] = []
        self.positions: list[PositionReply] = []
        self.new_epochs: list[NewEpochRequest] = []
        self.on_new_epoch: Callable[[NewEpochRequest], None] | None = None
        self._leased = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._leased.bind(str(self.paths.leased_socket))
        self._leased.settimeout(0.05)
        self._saying = threading.Lock()  # A repetition must not overtake the next role.
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._play_leased, daemon=True)
        self._thread.start()
        with entered(space):
            self.kernel = RequestSocket()

    # -- the process

    def start(self):
        self.launch()
        self.wait_answers()

    def wait_answers(self):
        wait_for(f"{self.name} answers", lambda: self.status(0.2))

    def launch(self):
        argv = ["nsenter", f"--net=/run/netns/{self.space}", sys.executable, "-m", self.program]
        argv += ["--node", self.name, "--config", str(self._config)]
        with self.log.open("ab") as log:
            self.process = start_given(
                argv, self._config, self.environment, cwd=ROOT, stderr=log, stdout=log
            )

    def signal(self, number):
        assert self.process is not None
        self.process.send_signal(number)
        if number == SIGSTOP:
            # Wait for the stop. Until the process is scheduled, it can still receive input.
            os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def stop(self, number=SIGTERM):
        assert self.process is not None
        process, self.process = self.process, None
        process.send_signal(number)
        return process.wait(10)

    def close(self):
        if self.process is not None:
            self.process.kill()
            self.process.wait(10)
        self._ending.set()
        self._thread.join(5)
        self._leased.close()
        self.kernel.close()

    # -- leased

    def _play_leased(self):
        next_at = 0.0
        while not self._ending.is_set():
            if time.monotonic() >= next_at:
                next_at = time.monotonic() + 0.1
                self._say_role()
            try:
                message = decode_leased(self._leased.recv(DATAGRAM_BYTES_MAX))
            except TimeoutError:
                continue
            match message:
                case SyncBeacon():
                    self.beacons = [*self.beacons[-999:], message]
                    self.heard_at.append(time.monotonic())
                case PositionReply():
                    self.positions.append(message)
                case NewEpochRequest():
                    self.new_epochs.append(message)
                    if self.on_new_epoch is not None:
                        self.on_new_epoch(message)
                case NearlySynced():
                    pass
                case _:
                    raise AssertionError(message)

    def say(self, role):
        """Send a role to syncd, and keep repeating it as leased does. None silences group 1."""
        if role is None or role.group == 1:
            self.role = role
        else:
            self._other_roles = {**self._other_roles, role.group: role}
        self._say_role()

    def _say_role(self):
        with self._saying:
            for other in self._other_roles.values():
                self._send(other)
            if (role := self.role) is not None:
                if role.active and self.rivals:
                    self._send(Rivals(role.group, self.rivals))
                self._send(role)
                if self.allows_rest:
                    self._send(RestAllowed())

    def _send(self, message):
        with suppress(OSError):
            self._leased.sendto(encode(message), str(self.paths.syncd_socket))

    def hold(self, counter, *, contiguous=False):
        number = epoch(counter, self.number)
        self.say(RoleChange(1, True, number, self.number, contiguous))

    def follow(self, counter, holder, *, lives=True):
        number = epoch(counter, holder)
        self.say(RoleChange(1, False, number, holder if lives else 0, False))

    def _group_in_role(self):
        """Return the group's status if syncd has the last role or a newer epoch, else None."""
        role, status = self.role, self.status()
        if status is None:
            return None
        group = status.groups[0]
        if role is None or group.epoch > role.epoch:
            return group
        told = (role.epoch, role.active, role.holder_id)
        return group if (group.epoch, group.active, group.holder_id) == told else None

    def wait_role(self):
        wait_for(lambda: f"{self.name} has {self.role}; {self.status()}", self._group_in_role)

    def ask_position(self):
        """Make syncd read its pending events and send its deltas, and return its position."""
        assert self.role is not None
        before = len(self.positions)
        request = PositionRequest(1, self.role.epoch)

        def is_answered():
            self._send(request)  # A full queue drops the request or its reply.
            return wait_until(2, lambda: len(self.positions) > before, most_s=2)

        wait_for("a position", is_answered)
        return self.positions[-1]

    @property
    def reason(self):
        """The reason why syncd is not synced, or "" if it is synced."""
        return self.beacons[-1].reasons.get(1, "") if self.beacons else "no beacon yet"

    def wait_synced(self, timeout_s=15.0):
        """Wait until syncd is synced in its last role. A new holder may still be adopting."""

        def synced():
            if not (self.beacons and self.beacons[-1].synced.get(1)):
                return False
            # The beacon may be older than the role, or come from the previous process.
            group = self._group_in_role()
            return group is not None and group.synced

        self.beacons = []
        wait_for(
            lambda: f"{self.name} synced (last: {self.reason}); {self.status()}",
            synced,
            timeout_s,
        )

    def wait_reason(self, part, timeout_s=10.0):
        wait_for(
            lambda: f"{self.name}: {part} (last: {self.reason})",
            lambda: part in self.reason,
            timeout_s,
        )

    def status(self, timeout_s=10.0):
        address = self.paths.run / f"t{next(_numbers)}"  # A socket path is limited to 107 bytes.
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.bind(str(address))
            sock.settimeout(timeout_s)
            try:
                sock.sendto(encode(StatusRequest()), str(self.paths.syncd_socket))
                message = decode_syncd(sock.recv(DATAGRAM_BYTES_MAX))
            except (TimeoutError, OSError):
                return None
            finally:
                address.unlink()
        assert isinstance(message, SyncdStatus)
        return message

    def counter(self, name):
        status = self.status()
        assert status is not None
        return status.counters.get(name, 0)

    # -- the kernel

    def put(self, entries):
        """Create conntrack entries as traffic would, through a socket that is not syncd's."""
        codes = self.kernel.execute([build_create(entry, pristine=False) for entry in entries])
        assert not any(codes), codes

    def change(self, entry):
        message = build_update(
            entry.key, status=entry.status, timeout_s=entry.timeout_s, tcp=entry.tcp
        )
        assert self.kernel.execute([message]) == [0]

    def delete(self, entries):
        codes = self.kernel.execute([build_delete(entry.key) for entry in entries])
        assert not any(codes), codes

    def table(self):
        """Return the conntrack entries by key, without the holder's sentinel entries."""
        found = {entry.key: entry for chunk in self.kernel.dump() for entry in chunk}
        return {key: entry for key, entry in found.items() if key not in SENTINELS.values()}

    def listed(self):
        """Return the lines of conntrack(8), without the fields that may differ on a replica."""
        lines = set()
        for family in ("ipv4", "ipv6"):
            text = inside(self.space, "conntrack", "-L", "-f", family, "-o", "extended")
            for line in text.splitlines():
                words = line.split()
                if words and not SENTINEL_SOURCES.intersection(words):
                    own = ("mark=", "delta-time=")
                    kept = [word for word in words[5:] if not word.startswith(own)]
                    lines.add(" ".join([*words[:4], *kept]))
        return lines

    def flush(self):
        inside(self.space, "conntrack", "-F")
