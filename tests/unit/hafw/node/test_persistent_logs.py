"""Test that the logs of hafwd's children are copied to disk exactly once, within a size limit."""

import os

import pytest

from hafw.base.paths import NodePaths
from hafw.node import log_copier
from hafw.node.log_copier import LogCopier


@pytest.fixture
def paths(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path / "run"))
    monkeypatch.setenv("HAFW_LIB_ROOT", str(tmp_path / "lib"))
    monkeypatch.setattr(log_copier, "MEMORY_BYTES_MAX", 100)
    monkeypatch.setattr(log_copier, "DISK_BYTES_MAX", 300)
    paths = NodePaths("gw1")
    paths.run.mkdir(parents=True)
    return paths


def say(paths, text):
    """Append `text` to hafw-leased's log, as the daemon itself would."""
    with (paths.run / "leased.log").open("a") as log:
        log.write(text)


def kept(paths):
    files = [paths.lib / "log" / name for name in ("leased.log.1", "leased.log")]
    return "".join(file.read_text() for file in files if file.exists())


def test_what_is_new_is_carried_once_also_by_the_next_hafwd(paths):
    LogCopier(paths, ["leased", "syncd"]).copy()
    say(paths, "one\n")
    logs = LogCopier(paths, ["leased", "syncd"])
    logs.copy()
    logs.copy()
    say(paths, "two\n")
    LogCopier(paths, ["leased"]).copy()
    assert kept(paths) == "one\ntwo\n"


def test_after_a_reboot_the_memory_is_empty_and_the_disk_goes_on(paths):
    logs = LogCopier(paths, ["leased"])
    say(paths, "before\n")
    logs.copy()
    for file in paths.run.iterdir():
        file.unlink()
    say(paths, "after\n")
    logs.copy()
    assert kept(paths) == "before\nafter\n"


def test_both_places_are_bounded(paths):
    logs = LogCopier(paths, ["leased"])
    lines = [f"{number:04d}\n" for number in range(1000)]
    for line in lines:
        say(paths, line)
        logs.copy()
        assert os.path.getsize(paths.run / "leased.log") <= 105
    text = kept(paths)
    assert 300 <= len(text) <= 600
    assert "".join(lines).endswith(text), "the newest, without a gap"


def test_without_a_disk_the_memory_is_bounded_all_the_same(paths):
    paths.lib.parent.mkdir(exist_ok=True)
    paths.lib.write_text("no folder")
    logs = LogCopier(paths, ["leased"])
    for _ in range(100):
        say(paths, "0123456789")
        logs.copy()
        assert os.path.getsize(paths.run / "leased.log") <= 210
