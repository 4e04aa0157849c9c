"""Run a line's dhcpcd, pppd and radvd while this gateway is ACTIVE. Shell."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from hafw.base.durable import replace_file
from hafw.base.errors import StateError
from hafw.config.model import ClusterConfig
from hafw.config.providers import line_interface
from hafw.features.providers import wire
from hafw.features.providers.facts import Fact, Facts, Subject, current
from hafw.features.providers.healing import AskSchedule
from hafw.features.providers.program_files import (
    dhcpcd6_file,
    dhcpcd_file,
    parse_password,
    pppd_file,
    session_settings,
)
from hafw.features.providers.programs import START_S_MAX, LineProgram

RETRY_S = 1.0
"""The shortest time between two starts of a program."""
RETRY_S_MAX = 60.0
"""The wait doubles up to this while a login is refused, lest the provider lock the account."""
FAILURES_TO_REPORT = 2
"""A provider may refuse one login because it still counts the previous session."""
STEADY_S = 10.0
"""After running for this long, a program has no failures."""
FIRST_SOLICIT_S = 20.0
"""How long the first request for a prefix with an address may have no result."""
_LOGIN_REFUSED = 19
_HUNG_UP = 16
_HANGUPS_AT_ONCE = 3
"""After this many hangups in a row, the provider may be refusing the login without saying so."""
_UNANSWERED = (8, 15)
"""The exit codes of pppd(8) after a dial, or its echo requests, have had no answer."""
_LINE_TROUBLE = (*_UNANSWERED, 10, 12, 13, _HUNG_UP, 17, _LOGIN_REFUSED)
"""The exit codes of pppd(8) that the provider or the line causes."""
_LEASE_FILES: dict[Subject, str] = {"lease": "lease", "prefix": "lease6"}


def _doubled_s(failures: int) -> float:
    """Return the wait before the next dial, which doubles with each failure."""
    return min(RETRY_S_MAX, 2.0 ** min(failures, 6))


class KeptProgram:
    """A program that is started again when it ends or its configuration changes."""

    def __init__(self, program: LineProgram, before_start: Callable[[], None]) -> None:
        self.program = program
        self.failures = 0
        """How often in a row the program has ended with `exit_code`."""
        self.exit_code = 0
        self._before_start = before_start
        self._started_at = -RETRY_S_MAX
        self._retry_at = 0.0

    def stop(self) -> None:
        """End the program, and forget its failures."""
        self.program.kill()
        self.program.take_exit_code()
        self.failures = 0
        self._retry_at = 0.0

    def pause(self) -> None:
        """End the program, and start it again only after the longest wait."""
        self.program.kill()
        self._retry_at = time.monotonic() + RETRY_S_MAX

    async def keep(self, configuration: str, interface: str) -> bool:
        """Start the program if that is due. Return True if it should be tried again at once."""
        program = self.program
        now = time.monotonic()
        if self._is_starting(now):
            return False
        if self._is_outdated(configuration):
            self.stop()
            if program.is_running():
                return True  # Its processes are about to end.
        elif program.is_running():
            if program.is_held():
                self._started_at = now
                self._before_start()
                return not program.release()
            if now - self._started_at >= STEADY_S:
                self.failures = 0
            return False
        if (code := program.take_exit_code()) is not None:
            self.failures = self.failures + 1 if code == self.exit_code else 1
            self.exit_code = code
            if self.is_login_refused(failures=1):
                self._retry_at = now + _doubled_s(self.failures)
            elif program.name == "pppd" and code == _HUNG_UP and self.failures > _HANGUPS_AT_ONCE:
                self._retry_at = now + _doubled_s(self.failures - _HANGUPS_AT_ONCE)
        if now >= self._retry_at:
            self._retry_at = now + RETRY_S
            self._before_start()
            await program.start(configuration, interface)
            self._started_at = now
        return False

    async def hold(self, configuration: str, interface: str) -> None:
        """End the program if it runs, and keep its unit waiting for the next call of `keep`."""
        program = self.program
        now = time.monotonic()
        is_ready = program.is_held() and configuration == program.configuration()
        if self._is_starting(now) or (is_ready and program.is_running()):
            return
        was_running = program.is_running()
        self.stop()
        if configuration and not was_running and now - self._started_at >= RETRY_S:
            with suppress(StateError, OSError):  # `keep` would start the program itself.
                await program.start(configuration, interface, held=True)
                self._started_at = now

    def _is_outdated(self, configuration: str) -> bool:
        """Return True if the program was started with other settings."""
        program = self.program
        if program.is_held():
            return configuration != program.configuration()
        return session_settings(configuration) != session_settings(program.configuration())

    def _is_starting(self, now: float) -> bool:
        """Return True while systemd may still be about to carry out the last start."""
        return now - self._started_at < START_S_MAX and not self.program.has_begun()

    def is_login_refused(self, failures: int = FAILURES_TO_REPORT) -> bool:
        """Return True if the provider has refused pppd's last logins."""
        is_pppd = self.program.name == "pppd"
        return is_pppd and self.exit_code == _LOGIN_REFUSED and self.failures >= failures

    def is_unanswered(self) -> bool:
        """Return True if pppd has just given up waiting for the provider."""
        return self.failures > 0 and self.exit_code in _UNANSWERED

    def problem(self) -> str:
        """Return why the program does not work on this gateway, or ""."""
        program = self.program
        if self.failures < FAILURES_TO_REPORT:
            return ""
        if program.name == "pppd" and self.exit_code in _LINE_TROUBLE:
            return ""
        return f"{program.name} ends with exit code {self.exit_code}; see {program.log_hint()}"


class DhcpClient(KeptProgram):
    """The dhcpcd of one IP version, which asks again by starting afresh, as after a failover."""

    def __init__(
        self,
        program: LineProgram,
        subject: Subject,
        interface: str,
        facts: Facts,
        clock: Callable[[], float],
    ) -> None:
        super().__init__(program, self._restore_lease)
        self.schedule = AskSchedule()
        self._subject = subject
        self._file = program.state_directory / f"{interface}.{_LEASE_FILES[subject]}"
        self._facts = facts
        self._clock = clock
        self.offers_lease = True
        """Whether the next start renews the lease. Otherwise it looks for any server."""

    def ask_if_due(
        self, *, has_trouble: bool, is_router_silent: bool = False, is_patient: bool = True
    ) -> bool:
        """End the program and return True if it is time to ask again. `keep` then starts it.

        Unless it `is_patient`, a program without an answer gets no more time than one with it.
        """
        now = self._clock()
        lease = current(self._facts, self._subject, now=now)
        is_answered = bool(lease and lease.learnt_at >= self.schedule.asked_at)
        is_repeating = is_patient and not is_answered
        if not self.schedule.take_turn(
            has_trouble=has_trouble, is_repeating=is_repeating, now=now
        ):
            return False
        # A server that has forgotten the lease ignores its renewal (RFC 2131, section 4.3.2).
        self.offers_lease = is_answered and not is_router_silent
        self.program.kill()
        return True

    def _restore_lease(self) -> None:
        """Give dhcpcd the lease that it shall renew. It takes the age from the file's time."""
        now = self._clock()
        self.schedule.on_asked(now=now)
        self._file.parent.mkdir(exist_ok=True)
        self._file.unlink(missing_ok=True)
        fact = current(self._facts, self._subject, now=now)
        if fact and fact.message and self.offers_lease:
            replace_file(self._file, fact.message, mode=0o600, durable=False)
            learnt_at = time.time() - (now - fact.learnt_at)
            os.utime(self._file, (learnt_at, learnt_at))
        self.offers_lease = True


class LineClients:
    """The programs of one line.

    `applied` returns a service's file as the revision in force has it, or None. `origin` is that
    of the facts which this gateway learns itself.
    """

    def __init__(
        self,
        config: ClusterConfig,
        name: str,
        directory: Path,
        facts: Facts,
        origin: str,
        applied: Callable[[str], bytes | None],
        clock: Callable[[], float],
    ) -> None:
        self._name = name
        self._provider = config.providers[name]
        self._mac = config.line_mac(name)
        self._interface = config.devices[name].device
        self._directory = directory
        self._facts = facts
        self._origin = origin
        self._ended: Fact | None = None
        """The session that was ended before the last dial."""
        self._applied = applied
        self._clock = clock
        self.pppd = KeptProgram(LineProgram(directory, "pppd"), self._end_last_session)
        interface = self._interface
        self.dhcp = DhcpClient(LineProgram(directory, "dhcpcd"), "lease", interface, facts, clock)
        self.dhcp6 = DhcpClient(
            LineProgram(directory, "dhcpcd6"), "prefix", interface, facts, clock
        )
        self._radvd = KeptProgram(LineProgram(directory, "radvd"), lambda: None)
        self._all = self.pppd, self.dhcp, self.dhcp6, self._radvd
        self._asks_for_address6 = True
        self._has_alternated = False
        self._error = ""

    def problem(self) -> str:
        """Return why the programs do not work here, or could not after a takeover, or ""."""
        problems = [self._error, *(kept.problem() for kept in self._all)]
        return next(filter(None, problems), "")

    def stop(self) -> None:
        """End all programs."""
        for kept in self._all:
            kept.stop()

    async def stand_by(self) -> None:
        """Keep the programs stopped, and prepare the dial of a takeover."""
        self.dhcp.stop()
        self.dhcp6.stop()
        self._radvd.stop()
        self._error = ""
        file = ""
        try:
            file = self._pppd_file()
        except StateError as error:
            self._error = str(error)
        await self.pppd.hold(file, self._interface)

    async def dial(self) -> bool:
        """Keep pppd running if the line needs it. Return True to be called again at once."""
        self._error = ""
        if self._dials_in_vain():
            self.pppd.program.kill()
            return True
        try:
            return await self._keep(self.pppd, self._pppd_file())
        except StateError as error:
            self._error = str(error)
            return False

    def on_peer_returned(self) -> None:
        """End a peer's session once more, because a split may have swallowed the first request."""
        self._ended = None

    async def serve(self, *, has_interface: bool, address: str, radvd_file: str) -> bool:
        """Keep dhcpcd and radvd running as needed. Return True to be called again at once.

        `address` is the line's IPv4 address, or "".
        """
        provider = self._provider
        line = self._name, provider, self._mac, self._directory
        file = ""
        file6 = ""
        if has_interface and provider.dhcp:
            file = dhcpcd_file(*line, "" if self.dhcp.offers_lease else address)
        if has_interface and provider.delegate:
            file6 = dhcpcd6_file(*line, asks_for_address=self._asks_for_address6)
        is_urgent = await self._keep(self.dhcp, file)
        is_urgent |= await self._keep(self.dhcp6, file6)
        return await self._keep(self._radvd, radvd_file) or is_urgent

    def ask_for_prefix_if_due(self, *, has_trouble: bool) -> None:
        """Ask again for the prefix. Requests in vain alternate with and without an address.

        Some servers refuse the prefix together with the address (RFC 7550, section 4.1), and
        others delegate it only with one. An address that was assigned is never given up.
        """
        now = self._clock()
        schedule = self.dhcp6.schedule
        address = self._facts.get("address6")
        has_had_address = bool(address and address.value)
        has_prefix = current(self._facts, "prefix", now=now) is not None
        may_alternate = not (has_had_address or has_prefix or schedule.is_owed)
        is_first_over = not self._has_alternated and now - schedule.asked_at >= FIRST_SOLICIT_S
        is_patient = not (may_alternate and is_first_over)
        if self.dhcp6.ask_if_due(has_trouble=has_trouble, is_patient=is_patient) and may_alternate:
            self._has_alternated = True
            self._asks_for_address6 = not self._asks_for_address6
        self._asks_for_address6 |= has_had_address

    async def _keep(self, kept: KeptProgram, configuration: str) -> bool:
        """Keep a program running, or stopped if it has no configuration."""
        if not configuration:
            kept.stop()
            return False
        try:
            return await kept.keep(configuration, self._interface)
        except StateError as error:
            self._error = str(error)
        except OSError as error:
            self._error = f"{kept.program.name} cannot be started: {error.strerror}"
        return False

    def _pppd_file(self) -> str:
        """Return pppd's options, or "" for a line without PPPoE. Raises StateError."""
        if self._provider.pppoe is None:
            return ""
        path = self._provider.pppoe.password_file
        content = self._applied(path)
        if content is None and self.pppd.program.is_running():
            return self.pppd.program.configuration()  # The file may have an edit that is a draft.
        try:
            if content is None:
                with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
                    content = file.read(4096)
            password = parse_password(content or b"")
        except OSError as error:
            raise StateError(f"{path} cannot be read: {error.strerror}") from None
        except ValueError as error:
            raise StateError(f"{path} {error}") from None
        return pppd_file(self._name, self._provider, password, self._directory)

    def _dials_in_vain(self) -> bool:
        """Return True if pppd began to dial before another gateway's session could be ended.

        That happens after a split. The provider may ignore the dial until that session is ended.
        """
        session = self._facts.get("session")
        if session is None or session.origin == self._origin or session == self._ended:
            return False
        program = self.pppd.program
        is_dialling = program.is_running() and not program.is_held()
        return is_dialling and not wire.read_session(line_interface(self._name))

    def _end_last_session(self) -> None:
        """End the session that was dialled last, because the provider may allow only one."""
        if session := self._facts.get("session"):
            self._ended = session
            interface = line_interface(self._name)
            wire.end_session(interface, self._mac, int(session.value), session.router)
