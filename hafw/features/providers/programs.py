"""Start and stop dhcpcd, pppd and radvd for a line. Shell.

Each runs as a transient unit of systemd, such as hafw-dhcpcd-cable.service, or in its own session
where there is no systemd. It outlives hafwd, and the gate fences it. A program is always killed,
because its farewell would end what the successor continues: a lease, or the hosts' router.
"""

from __future__ import annotations

import fcntl
import os
import pwd
import shutil
import signal
from contextlib import suppress
from pathlib import Path

from hafw.base.durable import replace_file
from hafw.base.errors import StateError
from hafw.base.process.runner import ProcessSpec, run_process_async
from hafw.base.process.systemd import PATH, has_systemd
from hafw.config.providers import ProviderConfig

PACKAGES = {"dhcpcd": "dhcpcd-base", "pppd": "ppp", "radvd": "radvd"}
_INSTANCES = {"dhcpcd6": "dhcpcd"}
"""IPv6 has its own dhcpcd, so that asking again in one IP version sends nothing in the other."""
START_S_MAX = 10.0
_RUN = """
echo $$ >"$0.pid"
pauses=
if [ -p "$0.held" ]; then
  read _ <"$0.held"
  pauses="0 0.05 0.1 0.2 0.4"
fi
for pause in $pauses none; do
  IFS=. read began _ </proc/uptime
  "$@"
  code=$?
  IFS=. read ended _ </proc/uptime
  [ $code = 8 ] && [ $((ended - began)) -le 1 ] && [ $pause != none ] || break
  sleep $pause
done
echo $code >"$0.exit"
"""
"""The script that runs a program, and records its process group and its exit code.

Only pppd is held. A provider may refuse its dial until the last session is cleared away. pppd then
ends at once with the code 8, and the script dials again, which is faster than a new unit.
"""
_DETACH = 'exec setsid --fork "$@" </dev/null >"$0.log" 2>&1'
_ISOLATE = (
    'mkdir -p /run/dhcpcd /var/lib/dhcpcd "$0"; mount -t tmpfs tmpfs /run/dhcpcd; '
    'mount --bind "$0" /var/lib/dhcpcd; exec "$@"'
)
"""The script that hides the system's own dhcpcd, to which ours would only pass its arguments."""


def needed_programs(provider: ProviderConfig) -> list[str]:
    """Return the programs that a line needs."""
    needs = {
        "dhcpcd": provider.dhcp or provider.delegate,
        "pppd": provider.pppoe,
        "radvd": provider.delegate,
    }
    return [program for program, is_needed in needs.items() if is_needed]


def missing_programs(provider: ProviderConfig) -> list[str]:
    """Return the Debian packages of the programs that a line needs and this machine lacks."""
    return [PACKAGES[program] for program in needed_programs(provider) if not _find(program)]


def _find(program: str) -> str | None:
    """Return the path of an installed program."""
    return shutil.which(program, path=f"{PATH}:{os.environ.get('PATH', '')}")


class LineProgram:
    """One program of one line. Its files in `directory` begin with the program's name."""

    def __init__(self, directory: Path, program: str) -> None:
        self.name = _INSTANCES.get(program, program)
        self._directory = directory
        self._stem = directory / program
        self._unit = f"hafw-{program}-{directory.name}"

    @property
    def state_directory(self) -> Path:
        """The directory that dhcpcd sees as /var/lib/dhcpcd."""
        return self._stem

    def is_running(self) -> bool:
        """Return True while the program's processes hold its lock."""
        try:
            with self._file("lock").open("rb") as lock:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        except FileNotFoundError:
            return False
        return False

    def has_begun(self) -> bool:
        """Return False between `start` and the moment at which systemd has carried it out."""
        return self._file("pid").exists()

    def is_held(self) -> bool:
        """Return True if the last start waits for `release`."""
        return self._file("held").exists()

    def release(self) -> bool:
        """Let a held program run. Return False if its unit does not wait for that yet."""
        try:
            fd = os.open(self._file("held"), os.O_WRONLY | os.O_NONBLOCK)
        except OSError:
            return False
        os.close(fd)  # The reader goes on when the FIFO's only writer has closed it.
        self._file("held").unlink()
        return True

    def configuration(self) -> str:
        """Return the configuration with which the program was started last, or ""."""
        with suppress(OSError):
            return self._file("conf").read_text()
        return ""

    def take_exit_code(self) -> int | None:
        """Return the exit code of a program that has ended by itself, once."""
        with suppress(OSError, ValueError):
            code = int(self._file("exit").read_text())
            self._file("exit").unlink()
            return code
        return None

    def log_hint(self) -> str:
        """Return where the program's messages are."""
        return f"journalctl -u {self._unit}" if has_systemd() else str(self._file("log"))

    def kill(self) -> None:
        """Kill the program and all its processes, if it runs."""
        if self.is_running():
            with suppress(OSError, ValueError):
                os.killpg(os.getpgid(int(self._file("pid").read_text())), signal.SIGKILL)

    async def start(self, configuration: str, interface: str, *, held: bool = False) -> None:
        """Start the program without waiting for it. Raises StateError and OSError.

        With `held`, only its unit starts, so that `release` need not wait for systemd.
        """
        self._file("held").unlink(missing_ok=True)
        if held:
            os.mkfifo(self._file("held"), 0o600)
        replace_file(self._file("conf"), configuration.encode(), mode=0o600, durable=False)
        self._file("pid").unlink(missing_ok=True)
        argv = ["flock", "--wait", "1", str(self._file("lock"))]
        argv += ["sh", "-c", _RUN, str(self._stem), *self._command(interface)]
        if has_systemd():
            options = ["--quiet", "--collect", "--no-block", f"--unit={self._unit}"]
            # At a shutdown the program stops only after hafwd has handed its groups over.
            options += ["--property=KillSignal=SIGKILL", "--property=Before=hafwd.service"]
            options.append("--property=SuccessExitStatus=SIGKILL")
            if self.name == "pppd":  # It prints each message that it sends to syslog.
                options += ["--property=StandardOutput=null", "--property=StandardError=journal"]
            options.append(f"--description=hafw: {self.name} for provider {self._directory.name}")
            argv = ["systemd-run", *options, *(word.replace("$", "$$") for word in argv)]
        else:
            argv = ["sh", "-c", _DETACH, str(self._stem), *argv]
        spec = ProcessSpec(argv, START_S_MAX, b"", {"PATH": PATH}, directory="/")
        result = await run_process_async(spec)
        if result.error:
            raise StateError(f"{self.name} cannot be started: {result.error}")

    def _command(self, interface: str) -> list[str]:
        """Return the program's command line. Raises StateError."""
        path = _find(self.name)
        if path is None:
            raise StateError(f"the package {PACKAGES[self.name]} is not installed")
        file = str(self._file("conf"))
        if self.name == "pppd":
            return [path, "file", file]
        if self.name == "dhcpcd":
            isolated = ["unshare", "--mount", "--pid", "--fork", "--kill-child"]
            isolated += ["sh", "-ec", _ISOLATE, str(self.state_directory)]
            return [*isolated, path, "--nobackground", "--config", file, interface]
        argv = [path, "--nodaemon", "--logmethod", "stderr", "--config", file]
        with suppress(KeyError):
            argv += ["--username", pwd.getpwnam("radvd").pw_name]
        return [*argv, "--pidfile", str(self._file("own-pid"))]

    def _file(self, suffix: str) -> Path:
        """Return the path of one of the program's files."""
        return self._stem.with_suffix(f".{suffix}")


def remove_programs(directory: Path) -> None:
    """Kill the programs of a line, and delete its directory."""
    for program in (*PACKAGES, *_INSTANCES):
        LineProgram(directory, program).kill()
    shutil.rmtree(directory, ignore_errors=True)
