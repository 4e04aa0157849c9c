"""Test how a dnsmasq with a former lease file is recognized."""

import pytest

from hafw.features.services import dhcp_file


@pytest.mark.parametrize("mode", ["r", "a+"])
def test_only_a_writer_of_the_former_file_counts_as_dnsmasq(tmp_path, monkeypatch, mode):
    (tmp_path / "comm").write_text("dnsmasq\n")
    for name in ("fd", "ns"):
        (tmp_path / name).symlink_to(f"/proc/self/{name}")
    monkeypatch.setattr(dhcp_file, "_processes", lambda: [tmp_path])
    leases = tmp_path / "leases"
    leases.write_text("former")
    with leases.open(mode):
        dhcp_file.write_lease_file(leases, b"new")
        found = dhcp_file.open_replaced_file(leases)
    if mode == "r":
        assert found is None
    else:
        with found:
            assert found.read() == b"former"


def test_the_options_may_be_in_a_listed_directory(tmp_path):
    for name in ("leases.conf", "leases.conf~"):
        (tmp_path / name).touch()
    found = dhcp_file.option_files([f"{tmp_path}/"])
    assert [file.name for file in found if file.parent == tmp_path] == ["leases.conf"]
