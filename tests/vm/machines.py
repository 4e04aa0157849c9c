"""Debian 13 machines in qemu, wired by bridges of this network namespace: have one of your own.

A machine's first device, eth0, leads to this host alone, as Vagrant's does. Logins come from here.
"""

import base64
import os
import shlex
import subprocess
import time
from pathlib import Path

from tests.support.waiting import wait_for

BUILD = Path(__file__).resolve().parents[2] / "build"
DISK = BUILD / "box/disk.qcow2"
BOOT_S = 600
"""Without hardware's help a machine is some twenty times slower."""
BY_HARDWARE = bool({"vmx", "svm"} & set(Path("/proc/cpuinfo").read_text().split()))
EMULATED_SECOND_S = 5
SECOND_S = 1 if BY_HARDWARE else EMULATED_SECOND_S
"""An emulated machine's second lasts five. Else the daemons at rest take all of its CPU, and the
times that no file sets (Raft's elections, the bounds of workers) are too short."""
FAKETIME_LIBRARY = "/usr/$LIB/faketime/libfaketimeMT.so.1"
EMULATED_CPU = "qemu64,+ssse3,+sse4.1,+sse4.2,+popcnt"
"""One of AMD's. On Intel's, Linux changes page tables in each system call (against Meltdown), and
qemu forgets all addresses each time."""


def sh(*argv):
    subprocess.run([str(part) for part in argv], check=True)


def make_key(folder):
    sh("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "gw1", "-f", folder / "key")
    return folder / "key"


def make_network(name):
    """Frames go through as they are, VLAN tags too."""
    sh("ip", "link", "add", name, "type", "bridge", "mcast_snooping", "0")
    sh("ip", "link", "set", name, "up")


class Machine:
    """`wires` are the networks of its other devices."""

    disk = DISK
    is_emulated = not BY_HARDWARE
    emulated_second_s = EMULATED_SECOND_S
    memory_mb = 1000

    def __init__(self, folder, key, name, number, wires):
        self.name, self._folder, self._key = name, folder, key
        self.macs = [f"52:54:00:00:{number:02x}:{place:02x}" for place in range(len(wires))]
        self._port = 2200 + number
        self._taps = [f"{name}-{place}" for place in range(len(wires))]
        self._process = None
        self._made_at = time.monotonic()
        sh(
            "qemu-img",
            "create",
            "-q",
            "-f",
            "qcow2",
            "-F",
            "qcow2",
            "-b",
            self.disk,
            self._file("disk"),
        )
        for tap, wire in zip(self._taps, wires, strict=True):
            sh("ip", "tuntap", "add", tap, "mode", "tap")
            sh("ip", "link", "set", tap, "master", wire, "up")

    def _file(self, kind):
        return self._folder / f"{self.name}.{kind}"

    def _qemu(self, public_key):
        """Return the start of qemu's command line, which lets root log in with a key in base64."""
        credential = f"io.systemd.credential.binary:ssh.authorized_keys.root={public_key}"
        how = f"-accel tcg -cpu {EMULATED_CPU}" if self.is_emulated else "-accel kvm -cpu host"
        return ["qemu-system-x86_64", *how.split(), "-smbios", f"type=11,value={credential}"]

    def start(self):
        public = base64.b64encode(self._key.with_suffix(".pub").read_bytes()).decode()
        argv = [
            *self._qemu(public),
            "-m", str(self.memory_mb), "-display", "none",
            "-serial", f"file:{self._file('console')}",
            "-monitor", f"unix:{self._file('monitor')},server,nowait",
            "-drive", f"file={self._file('disk')},if=virtio,cache=unsafe",
            "-nic", f"user,model=virtio-net-pci,hostfwd=tcp:127.0.0.1:{self._port}-:22",
        ]  # fmt: skip
        for tap, mac in zip(self._taps, self.macs, strict=True):
            argv += ["-netdev", f"tap,id={tap},ifname={tap},script=no,downscript=no"]
            argv += ["-device", f"virtio-net-pci,netdev={tap},mac={mac},id=device-{tap}"]
        speed = 1 / self.emulated_second_s
        # After a power cut, the clock must agree with those of the machines that have run on.
        behind_s = (time.monotonic() - self._made_at) * (1 - speed)
        clock = {"LD_PRELOAD": FAKETIME_LIBRARY, "FAKETIME": f"-{behind_s:.0f} x{speed}"}
        self._process = subprocess.Popen(
            argv, env=os.environ | clock if self.is_emulated else None
        )

    def cut(self):
        """The power."""
        self._process.kill()
        self._process.wait()

    def plug(self, place, *, on):
        """The cable of a device: its carrier goes, too."""
        line = f"set_link device-{self._taps[place]} {'on' if on else 'off'}\n"
        sh("python3", "-c", (
            "import socket, sys; s = socket.socket(socket.AF_UNIX); s.connect(sys.argv[1]); "
            "s.recv(4096); s.sendall(sys.argv[2].encode()); s.recv(4096)"
        ), self._file("monitor"), line)  # fmt: skip

    def login(self, *options):
        """The beginning of a command that runs there."""
        return [
            "ssh", "-F", "none", "-i", str(self._key), "-p", str(self._port), *options,
            "-o", "StrictHostKeyChecking=no", "-o", "UserKnownHostsFile=/dev/null",
            "-o", "LogLevel=ERROR", "-o", "ConnectTimeout=60", "root@127.0.0.1",
        ]  # fmt: skip

    def start_command(self, command, *options, **more):
        return subprocess.Popen([*self.login(*options), command], **more)

    def run(self, command, *, codes=(0,), given="", options=()):
        """What it says."""
        done = subprocess.run(
            [*self.login(*options), command], input=given, text=True, stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT, check=False,
        )  # fmt: skip
        assert done.returncode in codes, (
            f"{self.name}# {command}\n{done.returncode}: {done.stdout}"
        )
        return done.stdout

    def write(self, file, content):
        data = content if isinstance(content, bytes) else content.encode()
        command = f"mkdir -p $(dirname {shlex.quote(file)}) && cat > {shlex.quote(file)}"
        subprocess.run([*self.login(), command], input=data, check=True)

    def answers(self, question="true"):
        """With yes. A machine that is going down may fall silent at any moment."""
        command = [*self.login("-oConnectTimeout=10", "-oServerAliveInterval=10"), question]
        return subprocess.run(command, capture_output=True, check=False).returncode == 0

    def wait_up(self):
        wait_for(f"{self.name} has booted", self.answers, BOOT_S)


def run_in_one(folder, files, script, emulated_second_s=EMULATED_SECOND_S, memory_mb=1000):
    """Run a script in a new machine without wires, and return its exit status.

    The machine gets tests/support and `files`, which are arguments of tar.
    """
    machine = Machine(folder, make_key(folder), "lab", 9, [])
    machine.emulated_second_s = emulated_second_s
    machine.memory_mb = memory_mb
    machine.start()
    try:
        machine.wait_up()
        packing = ["tar", "-c", "--exclude=__pycache__", "tests/support", *files]
        machine.write("/opt/story/all.tar", subprocess.check_output(packing, cwd=BUILD.parent))
        script = f"set -e; cd /opt/story; tar -xmf all.tar\n{script}"
        return machine.start_command(script, stdin=subprocess.DEVNULL).wait()
    finally:
        machine.cut()
