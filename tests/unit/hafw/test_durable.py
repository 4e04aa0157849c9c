"""Test the atomic writer."""

import os
import socket
from pathlib import Path

import pytest

from hafw.base.durable import create_file, replace_file, write_atomically, write_output
from hafw.base.errors import StateError


def test_the_file_is_synced_before_the_rename_and_its_directory_after(tmp_path, monkeypatch):
    target = tmp_path / "state"
    synced = []

    def fsync(fd):
        synced.append((Path(f"/proc/self/fd/{fd}").is_dir(), target.exists()))

    monkeypatch.setattr(os, "fsync", fsync)
    write_atomically(target, b"first", mode=0o600)
    replace_file(target, b"second", mode=0o600, durable=False)
    assert synced == [(False, False), (True, True)]
    assert target.read_bytes() == b"second"


def test_creation_keeps_an_existing_file(tmp_path):
    create_file(tmp_path / "key", b"first", mode=0o600)
    with pytest.raises(FileExistsError):
        create_file(tmp_path / "key", b"second", mode=0o600)
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [b"first"]


def test_a_leftover_temporary_file_does_not_pass_on_its_mode(tmp_path):
    leftover = tmp_path / "key.new"
    leftover.touch(0o644)
    replace_file(tmp_path / "key", b"secret", mode=0o600, temporary=leftover)
    assert [file.stat().st_mode & 0o777 for file in tmp_path.iterdir()] == [0o600]


def test_a_fifo_is_written_through_or_refused(tmp_path):
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    with pytest.raises(StateError, match="not a regular file"):
        write_atomically(fifo, b"state", mode=0o600)
    with pytest.raises(StateError, match="nothing reads"):
        write_output(fifo, b"lost")
    with open(os.open(fifo, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        write_output(fifo, b"report")
        assert reader.read() == b"report"


def test_output_follows_a_link_and_refuses_a_socket(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("link").symlink_to("report")
    write_output(Path("link"), b"report")
    assert Path("report").read_bytes() == b"report"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("socket")
        with pytest.raises(StateError, match="not a regular file"):
            write_output(Path("socket"), b"report")


@pytest.mark.parametrize(("private", "mode"), [(False, 0o660), (True, 0o600)])
def test_output_keeps_the_owner_and_never_widens_the_mode(tmp_path, private, mode):
    file = tmp_path / "cluster.yaml"
    file.touch()
    file.chmod(0o660)
    if os.geteuid() == 0:
        os.chown(file, 1, 2)
    old = file.stat()
    write_output(file, b"new", private=private)
    new = file.stat()
    assert (new.st_uid, new.st_gid, new.st_mode & 0o777) == (old.st_uid, old.st_gid, mode)
