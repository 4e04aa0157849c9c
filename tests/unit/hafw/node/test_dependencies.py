"""Test that hafwd refuses to start on a gateway without libbpf or the compiled gate.

The refusal leaves the running daemons untouched.
"""

import pytest

from hafw.config.load import load_cluster
from hafw.kernel import bpf_loader, features
from hafw.lab.config_files import default_config_file
from hafw.node import dependencies

CONFIG = load_cluster(default_config_file())
WITNESS = next(name for name, node in CONFIG.nodes.items() if node.role == "witness")


@pytest.fixture(autouse=True)
def complete_kernel_and_no_cache(monkeypatch):
    monkeypatch.setattr(features, "missing_features", lambda *_, **__: [])
    monkeypatch.setattr(bpf_loader, "_libbpf", bpf_loader._libbpf.__wrapped__)
    monkeypatch.setattr(bpf_loader, "_read_object", bpf_loader._read_object.__wrapped__)


def test_a_complete_installation_lacks_nothing():
    assert dependencies._missing_features(CONFIG, "gw1") == []


def test_a_gateway_needs_libbpf_and_a_witness_does_not(monkeypatch):
    monkeypatch.setattr(bpf_loader, "_LIBRARY", "libbpf.so.0.none")
    (lack,) = dependencies._missing_features(CONFIG, "gw1")
    assert "apt-get install libbpf1" in lack
    assert dependencies._missing_features(CONFIG, WITNESS) == []


def test_a_gateway_needs_the_compiled_gate(monkeypatch, tmp_path):
    monkeypatch.setattr(bpf_loader, "_OBJECTS", tmp_path)
    (lack,) = dependencies._missing_features(CONFIG, "gw1")
    assert "gate.bpf.o is missing" in lack
