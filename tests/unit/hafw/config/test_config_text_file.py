"""Test that unsuitable files are refused at once, and that files saved on Windows are read."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from hafw.base.errors import ConfigError
from hafw.config.document import SHORT_CHARACTERS, read_document
from hafw.config.load import CLUSTER_BYTES_MAX, load_cluster
from hafw.config.text_file import read_text
from tests.support.paths import ROOT

CLUSTER = ROOT / "hafw/lab/cluster.yaml"
LOG = "Dec 18 21:31:45 host daemon[123]: some line of a log\n"


def test_a_device_is_no_file():
    with pytest.raises(ConfigError, match="/dev/zero: cannot be read: it is a device"):
        read_text(Path("/dev/zero"))


def test_a_named_pipe_without_a_writer_is_not_waited_for(tmp_path):
    pipe = tmp_path / "pipe.yaml"
    os.mkfifo(pipe)
    with pytest.raises(ConfigError, match="it is a pipe, and no data arrived"):
        read_text(pipe)


def test_what_a_command_writes_is_read(monkeypatch):
    monkeypatch.setattr("hafw.config.text_file.PIPE_WAIT_S", 0.0)
    program = "import time; time.sleep(0.2); print('a: 1')"
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE) as command:
        assert command.stdout is not None
        assert read_text(Path(f"/dev/fd/{command.stdout.fileno()}")) == "a: 1\n"


def test_a_size_counts_before_the_content(tmp_path):
    file = tmp_path / "cluster.yaml"
    with file.open("wb") as sparse:
        sparse.truncate(1 << 40)  # Reading this would take minutes and all memory.
    with pytest.raises(ConfigError, match="is larger than 32 MiB, the most"):
        read_document(file)
    with file.open("wb") as sparse:
        sparse.truncate(CLUSTER_BYTES_MAX + 1)
    with pytest.raises(ConfigError, match="is larger than 4 MiB, the most"):
        load_cluster(file)


def test_a_log_is_refused_without_being_parsed(tmp_path, monkeypatch):
    monkeypatch.setattr("hafw.config.document._parse_full_yaml", None)
    file = tmp_path / "messages"
    file.write_text(LOG * (2 * SHORT_CHARACTERS // len(LOG)))
    with pytest.raises(ConfigError, match="must be a mapping of keys to values"):
        read_document(file)


def test_a_program_is_no_text(tmp_path):
    file = tmp_path / "program"
    file.write_bytes(b"\x7fELF\0\0\0")
    with pytest.raises(ConfigError, match="is not text"):
        read_text(file)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "latin-1"])
def test_what_windows_saves_is_read(encoding, tmp_path):
    file = tmp_path / "cluster.yaml"
    text = "# B\xfcro\n" + CLUSTER.read_text()
    file.write_bytes(text.replace("\n", "\r\n").encode(encoding))
    assert load_cluster(file) == load_cluster(CLUSTER)


def test_a_value_that_is_not_utf_8_is_not_misread(tmp_path):
    file = tmp_path / "cluster.yaml"
    file.write_bytes(("policy: b\xfcro.yaml\n" + CLUSTER.read_text()).encode("latin-1"))
    with pytest.raises(ConfigError, match=":1: policy: is not UTF-8 text"):
        load_cluster(file)
    with pytest.raises(ConfigError, match="byte 0xfc"):
        read_text(file, errors="strict")


def test_a_tab_after_a_colon_is_a_space(tmp_path):
    file = tmp_path / "cluster.yaml"
    file.write_text(CLUSTER.read_text().replace("name: ", "name:\t"))
    assert load_cluster(file) == load_cluster(CLUSTER)
