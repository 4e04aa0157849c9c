"""Test that the doctor reports a gateway that cannot load its BPF programs."""

from types import SimpleNamespace

import pytest

from hafw.doctor import system
from hafw.doctor.findings import Finding
from hafw.kernel import bpf_loader
from tests.support.node_facts import CONFIG


@pytest.mark.parametrize(
    ("name", "library", "expected"),
    [
        ("gw1", "libbpf.so.1", []),
        ("gw1", "libbpf-missing.so.1", [("failure", ["apt-get install libbpf1"])]),
        ("wit", "libbpf-missing.so.1", []),
    ],
)
def test_only_a_gateway_needs_libbpf(monkeypatch, name, library, expected):
    monkeypatch.setattr(bpf_loader, "_LIBRARY", library)
    monkeypatch.setattr(bpf_loader, "_libbpf", bpf_loader._libbpf.__wrapped__)
    monkeypatch.setattr(system, "missing_features", lambda *_role, **_ipv6: [])
    node = CONFIG.nodes[name]
    examined = SimpleNamespace(config=CONFIG, name=name, node=node, is_gateway=name != "wit")
    found = [at for at in system.kernel(examined) if isinstance(at, Finding)]
    assert [(at.severity, at.commands) for at in found if at.check == "features"] == expected
