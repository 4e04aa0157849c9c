"""A lab whose hosts are booted by systemd (`tests/booted`) and set up as docs/reference/roles.md
describes.

This module does not use pytest, because it also runs in a virtual machine.
"""

import io
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from ruamel.yaml import YAML

from cluster.lease.move_budget import WINDOW_VARIABLE
from hafw.kernel.sysctl import NO_PICKUP_FILE
from hafw.lab.lab import Lab
from tests.support.own_lab import FOLDER
from tests.support.site import Connections
from tests.support.waiting import wait_for

ROOT = Path(__file__).resolve().parents[2]
TARGET = "hafw-active@main.target"
NOTHING_ENABLED = """
rm -rf /etc/systemd/system/* /lib/systemd/system/*.wants /etc/rc?.d/* /etc/fstab /etc/resolv.conf
rm -rf /lib/systemd/system-generators /etc/hafw /var/lib/hafw /var/log/journal
mkdir /etc/hafw
systemctl add-wants sysinit.target systemd-journald.service
"""
NO_MOVE_BUDGET = {
    "/etc/systemd/system.conf.d/lab.conf": f"[Manager]\nDefaultEnvironment={WINDOW_VARIABLE}=0\n"
}
"""The file with which a machine's hafwd never waits between moves, as in the lab."""
HAFW_OF_THIS_TREE = f"""
rm -rf /usr/lib/hafw
ln -s {sys.prefix} /usr/lib/hafw
ln -sf /usr/lib/hafw/bin/hafw* /usr/sbin
cp {ROOT}/debian/*.service {ROOT}/debian/*.target /lib/systemd/system
"""


def added(whole, part):
    """Return `whole` with `part` merged in: dictionaries recursively, lists by appending."""
    if isinstance(whole, dict):
        return whole | {key: added(whole.get(key), value) for key, value in part.items()}
    return whole + [new for new in part if new not in whole] if isinstance(whole, list) else part


def code_blocks(text):
    """Yield the language, the file name in the first line, and the text of each code block."""
    for kind, block in re.findall(r"(?ms)^```(\w*)\n(.*?)^```", text):
        yield kind, block.partition("\n")[0].removeprefix("# "), block


def sections_of(page):
    """Return the sections of a page of the manual, by heading."""
    return dict(part.split("\n", 1) for part in page.split("\n## ")[1:])


def from_the_page(*headings, more=None):
    """Return the files (by path) and the shell commands that sections of the manual show.

    The sections are those of the pages on roles and on IPsec.
    YAML blocks are merged into the lab's cluster.yaml and policy.yaml.
    """
    page = (ROOT / "docs/reference/roles.md").read_text()
    page += (ROOT / "docs/operating/ipsec.md").read_text()
    if "Redistribution" in headings:
        page += (ROOT / "tests/support/role_programs.md").read_text()
    sections = sections_of(page)
    yaml = YAML(typ="safe")
    own = {name: yaml.load(FOLDER / name) for name in ("cluster.yaml", "policy.yaml")}
    files, typed = {}, ""
    for heading in headings or sections:
        for kind, name, text in code_blocks(sections[heading]):
            if kind == "sh":
                typed += text
            elif kind == "yaml":
                own[name] = added(own[name], yaml.load(text))
            else:
                files[name] = text
    own["cluster.yaml"] = added(own["cluster.yaml"], more or {})
    for name, content in own.items():
        yaml.dump(content, text := io.StringIO())
        files[f"/etc/hafw/{name}"] = text.getvalue()
    return files, typed


class Host:
    """A lab host with its own overlay file system, which systemd can boot."""

    def __init__(self, folder, name):
        self.name, self.disk = name, folder / name
        self._booted = [ROOT / "tests/booted", self.disk, name, f"/run/netns/hafw-{name}"]
        self._process = None

    def use_system(self, root):
        """Make the host a copy of the system in the directory `root`, instead of this machine."""
        self.disk.mkdir()
        (self.disk / "lower").symlink_to(root)

    def prepare(self, script):
        """Run a shell script in the host's file system while the host is off."""
        subprocess.run([*self._booted, "sh", "-ec", script], check=True)

    def write(self, files):
        """Write files, given by path, into the host's file system while the host is off."""
        for name, text in files.items():
            file = self.disk / f"upper{name}"
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)

    def boot(self):
        self.write(NO_MOVE_BUDGET)
        (self.disk / "pid").write_text("0")
        argv = [*self._booted, "/lib/systemd/systemd", "--unit=multi-user.target"]
        self._process = subprocess.Popen(argv, stdin=subprocess.DEVNULL)
        wait_for(
            f"systemd runs on {self.name}",
            lambda: (
                self._is_systemd() and Path(f"/proc/{self.pid}/root/run/systemd/private").exists()
            ),
            60,
        )
        Path(f"/proc/{self.pid}/root{NO_PICKUP_FILE}").touch()

    def _is_systemd(self):
        with suppress(OSError):
            return Path(f"/proc/{self.pid}/comm").read_text() == "systemd\n"

    @property
    def pid(self):
        return int((self.disk / "pid").read_text() or 0)

    @property
    def is_on(self):
        return self._process is not None and self._process.poll() is None

    def off(self):
        if self.is_on and self.pid:
            os.kill(self.pid, signal.SIGKILL)
            self._process.wait()

    def tried(self, script):
        """Run a shell script on the booted host and return the result, even if it fails."""
        return subprocess.run(
            ["nsenter", "--target", str(self.pid), "-m", "-n", "-p", "-u", "sh", "-ec", script],
            env={"PATH": "/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin"},
            text=True, check=False, timeout=120,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip

    def run(self, script):
        done = self.tried(script)
        assert done.returncode == 0, f"{self.name}# {script}\n{done.stdout}"
        return done.stdout

    def wait(self, script, timeout_s=30):
        """Run a shell script on the host repeatedly until it succeeds."""
        wait_for(
            lambda: f"{self.name}# {script}\n{self.tried(script).stdout}",
            lambda: self.tried(script).returncode == 0 or time.sleep(timeout_s / 100),
            timeout_s,
        )


class BootedLab(Connections):
    """The booted hosts of a lab. `active` and `backup` are the gateways expected in those
    roles.
    """

    def __init__(self, lab, folder, stack):
        super().__init__(stack)
        self.lab = lab
        self.hosts = {name: Host(folder, name) for name in (*lab.config.nodes, "client", "server")}
        self.active, self.backup = self.hosts["gw1"], self.hosts["gw2"]

    def install(self, packages, files, typed):
        """Run the script `packages` for all hosts, and configure the nodes.

        Every node gets `files`. The gateways also run the commands in `typed`.
        """
        first, *others = self.hosts.values()
        first.prepare(packages + NOTHING_ENABLED)
        for host in others:
            subprocess.run(["cp", "-a", first.disk, host.disk], check=True)
        for name in self.lab.config.nodes:
            host = self.hosts[name]
            host.write(files)
            shutil.copytree(self.lab.paths(name).etc, host.disk / f"upper/etc/hafw/{name}")
            # Nothing runs yet that could be stopped.
            own = typed.replace(" --now", "") if name in self.lab.gateways else ""
            host.prepare(f"{own}systemctl enable hafwd")

    def boot(self):
        for name in self.lab.config.nodes:
            self.hosts[name].boot()
        self.active.wait("hafwctl config apply", 90)  # The first revision with the services.
        self.wait_healthy()

        def with_target():
            ask = f"systemctl is-active {TARGET}"
            return [host for host in (self.active, self.backup) if not host.tried(ask).returncode]

        if self.backup in wait_for("a gateway has started its units", with_target, 90):
            self.swap()

    def wait_healthy(self):
        for host in (self.backup, self.active):
            host.wait("hafwctl status", 90)

    def swap(self):
        self.active, self.backup = self.backup, self.active

    def power_cut(self):
        name = self.active.name
        self.lab.silence(name)
        self.active.off()
        if (self.active.disk / "lower").exists():
            self.active.prepare("nft flush ruleset")  # An older nft can crash on it (ADR 0006).
        self.lab.power_off(name)
        lost = "ip -$v route flush proto 104; ip -$v address flush dev lo scope global"
        self.lab.spawn(name, ["sh", "-c", f"for v in 4 6; do {lost}; done"]).wait()
        self.swap()

    def power_on(self):
        self.lab.heal(self.backup.name)
        self.backup.boot()
        self.wait_healthy()

    def move(self):
        self.active.run(f"hafwctl group move main {self.backup.name} --yes --wait 30")
        self.swap()


@contextmanager
def booted_lab(folder, cluster_file=None):
    """Yield a BootedLab with nothing installed, and save the hosts' journals in `folder`."""
    with ExitStack() as stack:
        lab = Lab(cluster_file)
        lab.up(bare=True)
        stack.callback(lab.down)
        disks = folder / "disks"
        subprocess.run(["mount", "--mkdir", "-t", "tmpfs", "disks", disks], check=True)
        stack.callback(subprocess.run, ["umount", disks], check=True)
        made = BootedLab(lab, disks, stack)
        for host in made.hosts.values():
            stack.callback(host.off)
        try:
            yield made
        finally:
            for name, host in made.hosts.items():
                if host.is_on:
                    told = host.tried("journalctl -o short-precise; cat /run/hafw/*/roled.log")
                    (folder / f"{name}.log").write_text(told.stdout)
