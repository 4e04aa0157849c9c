"""Test the readings of disks, memory and neighbour tables against the kernel and iproute2."""

import json
import os
import subprocess

import pytest

from hafw.kernel.capacity import read_disks, read_memory, read_neighbour_tables
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.quick]


def test_neighbour_tables_agree_with_iproute2():
    def by_iproute2():
        rows = json.loads(subprocess.check_output(["ip", "-j", "-s", "ntable"]))
        return {
            {"inet": 4, "inet6": 6}[row["family"]]: (
                row["entries"],
                row["thresh3"],
                row["table_fulls"],
            )
            for row in rows
            if "thresh3" in row
        }

    assert set(by_iproute2()) == {4, 6}
    wait_for("equal readings", lambda: read_neighbour_tables() == by_iproute2())


def test_a_disk_is_read_once_and_a_missing_directory_is_skipped(tmp_path):
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "small", tmp_path], check=True)
    try:
        (tmp_path / "file").write_bytes(bytes(768 << 10))
        subprocess.run(["mount", "-o", "remount,ro", tmp_path], check=True)
        [disk] = read_disks([tmp_path / "missing", tmp_path, tmp_path / "file"]).values()
    finally:
        subprocess.run(["umount", tmp_path], check=True)
    assert (disk.space, disk.read_only) == ((256 << 10, 1 << 20), True)


def test_memory_is_read_in_bytes():
    memory = read_memory()
    assert (
        0 < memory.free < memory.total == os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGESIZE")
    )
