"""Test which user each daemon runs as, and how an unprivileged process calls its root helper."""

import grp
import os
import pwd
import select
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from hafw.base.process.privileges import ACCOUNTS, NOBODY_ID, user_of

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can change its user")
PROGRAM = """
import os, sys
from pathlib import Path
from hafw.base.errors import KernelError, StateError
from hafw.base.process.privileges import drop_privileges, user_of
from hafw.base.process.root_helper import AsRoot, Descriptor, start_helper

file = Path(sys.argv[1], "secret")

def write(content: bytes) -> int:
    file.write_bytes(content)
    return os.getpid()

def opened() -> Descriptor:
    return Descriptor(os.open(file, os.O_RDONLY))

def fail(kind: int) -> None:
    raise (KernelError(1, "a", "b"), StateError("c"), FileNotFoundError(2, "d"))[kind]

write, opened, fail = AsRoot(write), AsRoot(opened), AsRoot(fail)
start_helper("syncd", user_of("syncd"))
drop_privileges(user_of("syncd"))
"""


@pytest.mark.parametrize(
    "accounts",
    [
        {},
        {"hafw": 110},
        {"hafw": 110, "hafw-leased": 110, "hafw-syncd": 0, "hafw-acctd": NOBODY_ID},
        {"somebody": 65521, "hafw": 65522},
    ],
)
def test_each_daemon_has_an_id_of_its_own(monkeypatch, accounts):
    entries = {
        name: pwd.struct_passwd((name, "x", uid, uid, "", "", ""))
        for name, uid in accounts.items()
    }
    monkeypatch.setattr(pwd, "getpwnam", entries.__getitem__)
    monkeypatch.setattr(pwd, "getpwuid", {e.pw_uid: e for e in entries.values()}.__getitem__)
    monkeypatch.setattr(grp, "getgrgid", {}.__getitem__)
    ids = {user_of(daemon).uid for daemon in ACCOUNTS}
    assert len(ids - {0, NOBODY_ID, accounts.get("somebody")}) == len(ACCOUNTS)


def test_the_package_creates_every_user():
    words = (Path(__file__).parents[3] / "debian/postinst").read_text().replace(";", " ").split()
    assert {name for name, _ in ACCOUNTS.values()} <= set(words)


def start(directory, body):
    directory.chmod(0o700)
    argv = sys.executable, "-c", PROGRAM + body, directory
    return subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


@as_root
def test_results_descriptors_and_errors_come_back(tmp_path):
    body = """
write(bytes(300_000))
print(os.fstat(opened()).st_size)
for attempt in (file.read_bytes, lambda: fail(0), lambda: fail(1), lambda: fail(2)):
    try:
        attempt()
    except Exception as error:
        print(type(error).__name__)
write.post(b"posted just before the exit")
"""
    with start(tmp_path, body) as process:
        printed = process.communicate(timeout=60)[0].split()
    assert printed[0] == "300000"
    assert printed[1:] == ["PermissionError", "KernelError", "StateError", "FileNotFoundError"]
    assert (tmp_path / "secret").read_bytes() == b"posted just before the exit"


@as_root
def test_an_argument_of_another_type_ends_both_processes(tmp_path):
    with start(tmp_path, "write.post([1]); input()") as process:
        assert process.wait(60) == -signal.SIGTERM
    assert not (tmp_path / "secret").exists()


@as_root
def test_even_a_stopped_helper_dies_with_its_daemon(tmp_path):
    with start(tmp_path, "print(write(b''), flush=True); input()") as process:
        helper = os.pidfd_open(int(process.stdout.readline()))
        signal.pidfd_send_signal(helper, signal.SIGSTOP)
        process.kill()
    has_ended = select.select([helper], [], [], 20)[0]
    os.close(helper)
    assert has_ended
