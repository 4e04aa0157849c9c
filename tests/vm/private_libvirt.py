"""A libvirtd for `tests/world`, which sees nothing of the machine's own libvirt."""

import os
import pwd
import socket
import subprocess
from contextlib import contextmanager
from pathlib import Path

from tests.support.waiting import wait_for
from tests.vm.machines import sh

SETTINGS = {
    "libvirtd.conf": 'auth_unix_ro = "none"\nauth_unix_rw = "none"\n',
    # Cgroups and AppArmor profiles would belong to the whole machine, and outlast the namespaces.
    "qemu.conf": """\
user = "root"
group = "root"
cgroup_controllers = []
security_driver = "none"
namespaces = []
remember_owner = 0
stdio_handler = "file"
""",
}
QEMU_USER = "libvirt-qemu"
"""Debian's libvirtd looks this user up before it reads its settings."""
START_S = 120


def require_private_namespaces():
    if not Path("/run/world").is_dir() or subprocess.check_output(["ip", "route"]):
        raise SystemExit("Run this through tests/world, without --online.")


def virsh(*arguments):
    return subprocess.check_output(["virsh", "--quiet", *arguments], text=True).strip()


@contextmanager
def private_libvirt(state, logs):
    """Run libvirtd with its files in these directories. Its guests end with the namespaces."""
    require_private_namespaces()
    for target in ("/etc/libvirt", "/var/lib/libvirt", "/var/cache", "/dev/shm"):
        source = state / target.lstrip("/")
        source.mkdir(parents=True)
        sh("mount", "--mkdir", "--bind", source, target)
    sh("mount", "--bind", logs, "/var/log")
    for name, text in SETTINGS.items():
        Path("/etc/libvirt", name).write_text(text)
    if all(user.pw_name != QEMU_USER for user in pwd.getpwall()):
        sh("useradd", "--system", "--user-group", QEMU_USER)
    os.environ["LIBVIRT_DEFAULT_URI"] = "qemu:///system"

    def is_listening():
        assert daemon.poll() is None, f"libvirtd has ended: see {log.name}"
        with socket.socket(socket.AF_UNIX) as client:
            return client.connect_ex("/run/libvirt/libvirt-sock") == 0

    with (logs / "libvirtd.log").open("w") as log:
        # Ctrl-C must not reach libvirtd, because the machines still have to be destroyed.
        daemon = subprocess.Popen(["libvirtd"], stdout=log, stderr=log, start_new_session=True)
    try:
        wait_for("libvirtd listens", is_listening, START_S)
        yield
    finally:
        daemon.kill()
        daemon.wait()
