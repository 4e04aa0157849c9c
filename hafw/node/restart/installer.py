"""The job that checks or installs an upgrade with apt, in the unit hafw-upgrade. Shell.

It runs outside of hafwd, whose sandbox does not suit dpkg and which hafw's package replaces. It
imports all modules at its start, because it may replace their files.

``prepare`` downloads what is needed and changes nothing else. The postinst of hafw's package
starts the new hafwd, so the new version checks the configuration before that, from an unpacked
copy. The commands' output may quote secrets, and stays in a file on this machine.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from hafw.base.durable import write_atomically
from hafw.base.errors import HafwError, StateError
from hafw.base.human import first_few
from hafw.base.paths import NodePaths
from hafw.base.process.runner import ProcessResult, ProcessSpec, run_process
from hafw.base.version import metadata_version
from hafw.ledger.cluster_text import starting_text, text_or_nothing
from hafw.node.restart.outdated import outdated_programs
from hafw.node.restart.upgrade import Job, RunJob, file_name

JOB_FILE = "job.json"
ORDER_FILE = "order.json"
LOG_FILE = "output.log"
COMMAND_S_MAX = 24 * 3600.0
"""An interrupted dpkg leaves a broken system, so only the leader gives up on a slow command."""
LOCK_S = 600.0
"""How long a command waits for a lock. apt by itself would wait only for those of dpkg."""
LOCK_POLL_S = 2.0
HAFWD_UNIT = "hafwd.service"
JOB_UNIT = "hafw-upgrade.service"
_APT = (
    "apt-get", "--yes", "--quiet", "--no-remove",
    "-o", "Dpkg::Use-Pty=0",
    "-o", "Dpkg::Options::=--force-confdef",
    "-o", "Dpkg::Options::=--force-confold",
)  # fmt: skip
_ENVIRONMENT = {
    "LC_ALL": "C.UTF-8",
    "DEBIAN_FRONTEND": "noninteractive",
    "APT_LISTCHANGES_FRONTEND": "none",
    "NEEDRESTART_SUSPEND": "1",  # It would restart hafwd behind the leader's back.
}
PACKAGE_PREFIX = Path("/usr/lib/hafw")
"""The virtual environment of the Debian package."""
_UNFINISHED = re.compile(r"^(?:half-\w+|unpacked|triggers-\w+) (\S+)$", re.MULTILINE)
_SIMULATED_INSTALL = re.compile(r"^Inst (\S+) (?:\[\S+\] )?\((\S+) ", re.MULTILINE)
_KEPT_BACK = re.compile(r"^The following .* kept back:\n((?: .*\n)+)", re.MULTILINE)
_WITH_PHASED = ("-o", "APT::Get::Always-Include-Phased-Updates=true")
_LOCKED = re.compile(r"^E: Could not get lock |^dpkg: .* locked by another", re.MULTILINE)


class _Changes(NamedTuple):
    """What an order would do on this machine."""

    versions: dict[str, str]
    """The version of each package to install."""
    kept_back: tuple[str, ...] = ()
    repairs: tuple[Path, ...] = ()
    """The given files of packages whose installation has failed or was interrupted."""


class Installer:
    """One job on this node. Its methods raise StateError with a text that other nodes may see."""

    def __init__(self, paths: NodePaths, config_file: Path, order: RunJob) -> None:
        self._paths = paths
        self._config_file = config_file
        self._order = order
        self._log = paths.upgrade / LOG_FILE
        self._scratch = paths.upgrade / "scratch"
        self._checked = paths.upgrade / "checked-version"
        self._files = {
            digest: paths.upgrade / file_name(order.roll, digest) for digest in order.packages
        }

    def run(self) -> Job:
        """Carry out the order, and return the result."""
        order = self._order
        try:
            self._verify_files()
            job = self._prepare() if order.action == "prepare" else self._install()
        except (HafwError, OSError) as error:
            job = Job(order.roll, order.action, error=str(error))
        shutil.rmtree(self._scratch, ignore_errors=True)
        if job.error or order.action == "install":
            for file in self._files.values():
                file.unlink(missing_ok=True)
        return job

    def _verify_files(self) -> None:
        """Check that the packages are those that the operator has given."""
        for digest, file in self._files.items():
            with file.open("rb") as stream:
                if hashlib.file_digest(stream, "sha256").hexdigest() != digest:
                    raise StateError("a package has changed since the upgrade began")

    def _prepare(self) -> Job:
        """Download and check the upgrade."""
        self._log.unlink(missing_ok=True)
        self._checked.unlink(missing_ok=True)
        if self._run("systemctl", "is-enabled", "hafwd").error:
            raise StateError("hafwd would not start after a reboot; there: systemctl enable hafwd")
        if not (self._files or self._order.system):
            # A kernel whose installation has failed may lack its initrd.
            if unfinished := self._unfinished():
                raise StateError(
                    f"dpkg has not finished installing {first_few(unfinished)}, so the machine "
                    "may not boot; there: dpkg --configure --pending"
                )
            return self._result(summary="nothing")
        # This changes no package. It replays the journal of an interrupted dpkg, which apt needs.
        self._dpkg("--set-selections")
        if self._order.system:
            self._apt("update", "--error-on=any")
        pending, kept_back, repairs = self._changes()
        if not repairs:
            self._apt(*self._request(), "--download-only")
        if "hafw" in pending:
            self._check_with(pending["hafw"])
            write_atomically(self._checked, pending["hafw"].encode(), mode=0o600)
        summary = first_few([f"{name} {version}" for name, version in pending.items()])
        job = self._result(summary=summary or "nothing", kept_back=kept_back)
        has_work = pending or self._unfinished() or HAFWD_UNIT in outdated_programs()
        return replace(job, is_current=not has_work)

    def _install(self) -> Job:
        """Install what `_prepare` has checked."""
        pending, kept_back, repairs = self._changes()
        version = pending.get("hafw")
        if version and version != text_or_nothing(self._checked):
            raise StateError(f"hafw {version} has appeared since the check")
        if repairs:
            downgrades = "--force" if self._order.allow_downgrades else "--refuse"
            self._dpkg(f"{downgrades}-downgrade", "--unpack", *repairs)
            self._apt(*self._request(), "--fix-broken")
        else:
            self._apt(*self._request())
        return self._result(version=_packaged_version() if version else "", kept_back=kept_back)

    def _result(
        self, *, summary: str = "", version: str = "", kept_back: tuple[str, ...] = ()
    ) -> Job:
        """Return the job as done."""
        outdated = tuple(sorted(outdated_programs() - {HAFWD_UNIT, JOB_UNIT}))
        return Job(
            self._order.roll, self._order.action, is_done=True, summary=summary, version=version,
            kept_back=kept_back, outdated=outdated,
        )  # fmt: skip

    def _request(self) -> list[str]:
        """Return the arguments of apt-get for the order. A new kernel is a new package."""
        if self._order.system:
            words = ["upgrade", "--with-new-pkgs"]
        else:
            words = ["install", *map(str, self._files.values())]
        if self._order.allow_downgrades:
            words.append("--allow-downgrades")
        return words

    def _changes(self) -> _Changes:
        """Find out what the order would do.

        apt cannot be asked about a repair. It would not unpack a file of the same version again,
        and does nothing at all while a package without an archive is half installed.
        """
        given = {}
        repairs = []
        unfinished = self._unfinished()
        for file in self._files.values():
            shown = self._run("dpkg-deb", "--show", file).text
            name, _, version = shown.strip().partition("\t")
            given[name] = version
            if name in unfinished:
                repairs.append(file)
        if repairs:
            return _Changes(given, repairs=tuple(repairs))
        simulated = self._apt(*self._request(), "--simulate")
        kept_back = _kept_back(simulated)
        if kept_back:
            # A phased update is not due yet. Some versions of apt list it as kept back, and all
            # do so with a package that depends on it.
            anyway = _kept_back(self._apt(*self._request(), "--simulate", *_WITH_PHASED))
            kept_back = [name for name in kept_back if name in anyway]
        return _Changes(dict(_SIMULATED_INSTALL.findall(simulated)), tuple(kept_back))

    def _unfinished(self) -> list[str]:
        """Return the packages whose installation has failed or was interrupted."""
        query = ["dpkg-query", "--show", "--showformat=${db:Status-Status} ${Package}\\n"]
        return _UNFINISHED.findall(run_process(ProcessSpec(query, COMMAND_S_MAX)).text)

    def _check_with(self, version: str) -> None:
        """Have a version of hafw that is not installed yet check this node's configuration."""
        shutil.rmtree(self._scratch, ignore_errors=True)
        self._scratch.mkdir()
        root = self._scratch / "root"
        if error := self._run("dpkg-deb", "--extract", self._hafw_file(version), root).error:
            raise StateError(f"hafw {version} cannot be unpacked: {error}")
        programs = root / "usr/lib/hafw/bin"
        hafwctl = (programs / "python3", programs / "hafwctl")
        if self._run(*hafwctl, "cluster", "upgrade", "--help").error:
            raise StateError(
                f"hafw {version} does not run there, or is too old to finish an upgrade: "
                f"install it by hand ({self._log} there has the details)"
            )
        for file in self._cluster_files():
            if self._run(*hafwctl, "check", file).error:
                raise StateError(
                    f"hafw {version} refuses the configuration ({self._log} there has the errors)"
                )

    def _hafw_file(self, version: str) -> Path:
        """Return hafw's package: one of the given files, or else a download."""
        for file in self._files.values():
            if self._run("dpkg-deb", "--field", file, "Package").text.strip() == "hafw":
                return file
        self._apt("download", f"hafw={version}", directory=self._scratch)
        for file in self._scratch.glob("*.deb"):
            return file
        raise StateError(f"apt has not downloaded hafw {version}")

    def _cluster_files(self) -> list[Path]:
        """Return cluster.yaml, and a copy of the revision if hafwd would start with that."""
        files = [self._config_file] if self._config_file.exists() else []
        text = starting_text(self._paths, self._config_file, cold=True)
        if text != text_or_nothing(self._config_file):
            files.append(self._scratch / "cluster.yaml")
            write_atomically(files[-1], text.encode(), mode=0o600)
        return files

    def _apt(self, *words: str, directory: Path | None = None) -> str:
        """Run apt-get, and return its output."""
        result = self._run(*_APT, *words, directory=directory)
        if result.error:
            errors = re.findall(r"^E: (.+)", result.error_output, re.MULTILINE)
            reason = errors[0].rstrip(".") if errors else result.error
            raise StateError(f"apt-get: {reason} ({self._log} there has its output)")
        return result.text

    def _dpkg(self, *words: str | Path) -> None:
        """Run dpkg."""
        if error := self._run("dpkg", *words).error:
            raise StateError(f"dpkg: {error} ({self._log} there has its output)")

    def _run(self, *words: str | Path, directory: Path | None = None) -> ProcessResult:
        """Run a command as soon as it gets the locks of apt and dpkg, and log its output."""
        argv = [str(word) for word in words]
        environment = {**os.environ, **_ENVIRONMENT, "HAFW_NODE": self._paths.node}
        spec = ProcessSpec(argv, COMMAND_S_MAX, b"", environment, str(directory or "/"))
        gives_up_at = time.monotonic() + LOCK_S
        result = run_process(spec)
        while _LOCKED.search(result.error_output) and time.monotonic() < gives_up_at:
            time.sleep(LOCK_POLL_S)
            result = run_process(spec)
        with suppress(OSError), self._log.open("ab") as log:
            log.write(f"# {' '.join(argv)}\n".encode() + result.stdout + result.stderr)
        return result


def _kept_back(simulated: str) -> list[str]:
    """Return the packages that apt's output lists as kept back."""
    return " ".join(_KEPT_BACK.findall(simulated)).split()


def _packaged_version() -> str:
    """Return the version of hafw on the disk, or "" unless this node runs the Debian package.

    The new code is not asked, because it may be broken.
    """
    files = list(PACKAGE_PREFIX.glob("lib/python*/site-packages/hafw-*.dist-info/METADATA"))
    if Path(sys.prefix) != PACKAGE_PREFIX or len(files) != 1:
        return ""
    return metadata_version(files[0]) or ""


def main() -> None:
    """Carry out the stored order of the node that the arguments name, and store the result."""
    node, config_file = sys.argv[1:]
    paths = NodePaths(node)
    order = msgspec.json.decode((paths.upgrade / ORDER_FILE).read_bytes(), type=RunJob)
    job = Installer(paths, Path(config_file), order).run()
    write_atomically(paths.upgrade / JOB_FILE, msgspec.json.encode(job), mode=0o600)


if __name__ == "__main__":
    main()
