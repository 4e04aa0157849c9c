"""Test that hafw's removal leaves no /etc/resolv.conf that dangles after the next boot."""

import pytest

from hafw.base.paths import NodePaths
from hafw.features.services import name_servers

LINES = "nameserver 198.51.100.53\n"


@pytest.fixture
def system(tmp_path, monkeypatch):
    """Return the system's file, which is a link to the lines' servers."""
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path / "hafw"))
    file = tmp_path / "resolv.conf"
    monkeypatch.setattr(name_servers, "RESOLV_CONF", str(file))
    NodePaths("gw1").resolv_conf.write_text(LINES)
    file.symlink_to(NodePaths("gw1").resolv_conf)
    return file


def remove_and_boot():
    said = list(name_servers.restore_resolv_conf(NodePaths("gw1")))
    NodePaths("gw1").resolv_conf.unlink(missing_ok=True)
    return said


def test_the_former_file_returns(system):
    system.with_suffix(".conf.before-hafw").write_text("search example\n")
    remove_and_boot()
    assert system.read_text() == "search example\n"


def test_a_former_link_returns_although_its_target_is_missing_now(system, tmp_path):
    system.with_suffix(".conf.before-hafw").symlink_to(tmp_path / "stub-resolv.conf")
    remove_and_boot()
    assert system.readlink() == tmp_path / "stub-resolv.conf"


@pytest.mark.parametrize("text", [LINES, ""])
def test_without_a_former_file_the_servers_stay(system, text):
    if not text:
        NodePaths("gw1").resolv_conf.unlink()
    remove_and_boot()
    assert system.read_text() == text


def test_a_file_that_the_operator_has_written_since_stays(system):
    system.with_suffix(".conf.before-hafw").write_text("search example\n")
    system.unlink()
    system.write_text("nameserver 192.0.2.53\n")
    assert remove_and_boot() == []
    assert system.read_text() == "nameserver 192.0.2.53\n"
