"""Test how the services' files are read, written and shown."""

import json
import os
import shutil
from pathlib import Path

import msgspec
import pytest

from hafw.base.errors import ConfigError, StateError
from hafw.config.load import parse_cluster
from hafw.features.services.bundle import (
    BYTES_MAX,
    FileAccess,
    ServiceBundle,
    ServiceFile,
    diff_lines,
    encode_bundle,
    file_digest,
)
from hafw.features.services.disk import (
    DIRECTORY_FILES_MAX,
    collect_bundle,
    read_service_file,
    write_service_file,
)
from hafw.ledger.decisions import content_hash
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
    files = {"/file": ServiceFile(text.encode(), OWN)}
    lines = list(diff_lines({}, files, "old", "new", with_private=True))
    assert len(lines) > 2
    assert not any(KEY in line or "\x1b" in line for line in lines)


@pytest.mark.parametrize(
    ("old_mode", "new_mode", "is_shown"),
    [(0o644, 0o644, True), (0o600, 0o644, False), (0o644, 0o640, False)],
)
def test_a_diff_shows_a_private_file_only_on_request(old_mode, new_mode, is_shown):
    old = {"/file": ServiceFile(b"password one", FileAccess(0, 0, old_mode))}
    new = {"/file": ServiceFile(b"password two", FileAccess(0, 0, new_mode))}
    assert ("password" in "".join(diff_lines(old, new, "old", "new"))) == is_shown
    assert "+password two" in diff_lines(old, new, "old", "new", with_private=True)


def config_with(services):
    text = (FOLDER / "cluster.yaml").read_text()
    return parse_cluster(Path("cluster.yaml"), f"{text}services: {{{services}}}\n")


@pytest.mark.parametrize(
    ("services", "message"),
    [
        ("a: {files: [/etc/]}", "only this service uses"),
        ("a: {files: [/etc/hafw/gw1/]}", "hafw's own directories"),
        ("a: {files: [/var/lib/hafw/]}", "must not be in"),
        ("a: {files: [/etc/a//]}", "written without"),
        ("a: {files: ['/etc/a/*.conf']}", "a directory with a final /"),
        ("a: {files: [/etc/a/x]}, b: {files: [/etc/a/]}", "already in services.b, as part of"),
        ("a: {files: [/etc/a/], node_files: [/etc/a/x]}", "as part of /etc/a/"),
        ("a: {files: [/etc/x], node_files: [/etc/x]}", "already in"),
        ("a: {files: [/etc/x.gw2]}, b: {node_files: [/etc/x]}", "x.gw2 is already in"),
        ("a: {node_files: [/etc/a/]}", "must name one file"),
        ("a: {node_files: [/etc/dnsmasq.d/x]}", "variants of all gateways"),
    ],
)
def test_paths_that_cannot_work_are_refused(services, message):
    with pytest.raises(ConfigError, match=message):
        config_with(services)


@pytest.mark.parametrize(
    ("names", "message"),
    [
        (map(str, range(DIRECTORY_FILES_MAX + 1)), "more than 500 files"),
        (["two\nlines"], r"two\\nlines' has a name that is not printable"),
        ([os.fsdecode(b"caf\xe9")], "not printable"),
    ],
)
def test_a_directory_with_too_many_files_or_an_odd_name_is_refused(tmp_path, names, message):
    for name in names:
        (tmp_path / name).touch()
    with pytest.raises(StateError, match=message):
        collect_bundle(config_with(f"a: {{files: [{tmp_path}/]}}"), ServiceBundle())


def test_a_renamed_file_changes_its_service(tmp_path):
    config = config_with(f"a: {{files: [{tmp_path}/]}}")
    (tmp_path / "büro").touch()
    before = collect_bundle(config, ServiceBundle())
    (tmp_path / "büro").rename(tmp_path / "office")
    assert collect_bundle(config, before).services["a"].digest != before.services["a"].digest


def test_plain_files_make_the_same_bundle_as_in_0_10_0(tmp_path):
    path = str(tmp_path / "file")
    Path(path).touch()
    bundle = collect_bundle(config_with(f"a: {{files: [{path}]}}"), ServiceBundle())
    hashed = json.dumps([{"files": [path]}, [file_digest(bundle.files[path])]])
    stored = msgspec.msgpack.decode(encode_bundle(bundle))["services"]
    assert stored == {"a": {"paths": [path], "digest": content_hash(hashed.encode())}}
