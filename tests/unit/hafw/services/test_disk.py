"""Test how the services' files are read, written and shown."""

import os
import shutil
from pathlib import Path

import pytest

from hafw.config.load import parse_cluster
from hafw.errors import StateError
from hafw.services.bundle import BYTES_MAX, FileAccess, ServiceBundle, ServiceFile, diff_lines
from hafw.services.disk import collect_bundle, read_service_file, write_service_file
from tests.support.own_lab import FOLDER

OWN = FileAccess(os.getuid(), os.getgid(), 0o600)
KEY = "A" * 43 + "="


def test_a_file_and_its_missing_directory_get_their_modes(tmp_path):
    file = tmp_path / "vpn" / "hook"
    file.parent.mkdir()
    file.parent.chmod(0o710)
    file.write_bytes(b"\xff\0\r\n")
    file.chmod(0o775)
    saved = read_service_file(str(file))
    shutil.rmtree(file.parent)
    assert read_service_file(str(file)) is None
    write_service_file(str(file), None)
    write_service_file(str(file), saved)
    assert file.read_bytes() == b"\xff\0\r\n"
    assert [path.stat().st_mode & 0o777 for path in (file.parent, file)] == [0o710, 0o775]


@pytest.mark.parametrize("wanted", [ServiceFile(b"new", OWN), None])
def test_no_link_redirects_a_read_or_a_write(tmp_path, wanted):
    target = tmp_path / "target"
    target.write_text("old")
    (tmp_path / "directory").symlink_to(tmp_path)
    (tmp_path / "soft").symlink_to(target)
    (tmp_path / "hard").hardlink_to(target)
    for name in ("directory/target", "soft"):
        with pytest.raises(StateError, match="symbolic link"):
            read_service_file(str(tmp_path / name))
    with pytest.raises(StateError, match="symbolic link"):
        write_service_file(str(tmp_path / "directory/target"), wanted)
    for name in ("soft", "hard"):
        write_service_file(str(tmp_path / name), wanted)
    assert target.read_text() == "old"


def test_special_files_and_unknown_owners_are_refused(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    for path in (tmp_path, tmp_path / "pipe"):
        with pytest.raises(StateError, match="not a regular file"):
            read_service_file(str(path))
    with pytest.raises(StateError, match="lacks that user"):
        write_service_file(str(tmp_path / "new"), ServiceFile(b"", FileAccess("no-such", 0, 0)))


@pytest.mark.parametrize("sizes", [(1 << 36, 0), (BYTES_MAX, 1)])
def test_the_size_limit_holds_for_all_files_together(tmp_path, sizes):
    files = [tmp_path / "first", tmp_path / "second"]
    for file, size in zip(files, sizes, strict=True):
        file.touch()
        os.truncate(file, size)
    text = (FOLDER / "cluster.yaml").read_text()
    text += f"services: {{big: {{files: [{files[0]}, {files[1]}]}}}}\n"
    with pytest.raises(StateError, match="8 MiB"):
        collect_bundle(parse_cluster(Path("cluster.yaml"), text), ServiceBundle())


@pytest.mark.parametrize(
    "text",
    [
        f"PrivateKey = {KEY}\n\x1b[2J",
        f"#presharedkey={KEY}",
        f"{KEY}\n",
        f"-----BEGIN X KEY\n{KEY}",
    ],
)
def test_a_diff_has_neither_keys_nor_control_characters(text):
    lines = list(diff_lines({}, {"/file": ServiceFile(text.encode(), OWN)}, "old", "new"))
    assert len(lines) > 2
    assert not any(KEY in line or "\x1b" in line for line in lines)
