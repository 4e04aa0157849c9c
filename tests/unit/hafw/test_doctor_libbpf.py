"""Test that the doctor asks only a gateway for libbpf, BTF and privileges."""

import os
from types import SimpleNamespace

import pytest

from hafw.kernel import bpf_loader
from hafw.tools.doctor import system
from hafw.tools.doctor.findings import CheckedNode, Finding
from hafw.tools.doctor.runner import _examine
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


@pytest.mark.parametrize("name", ["gw1", "wit"])
def test_only_a_gateway_needs_btf(monkeypatch, tmp_path, name):
    monkeypatch.setattr("cluster.gate.own_packets._BTF", tmp_path / "absent")
    monkeypatch.setattr(system, "missing_features", lambda *_role, **_ipv6: [])
    result = _examine(CheckedNode(CONFIG, tmp_path, name), {"features"})
    assert any("BTF" in finding.problem for finding in result.findings) == (name == "gw1")


@pytest.mark.parametrize(("name", "unknown"), [("gw1", ["rules"]), ("wit", [])])
def test_only_a_gateway_must_be_able_to_read_the_rules(tmp_path, name, unknown):
    own_uid = os.geteuid()
    os.seteuid(own_uid or 65534)
    try:
        result = _examine(CheckedNode(CONFIG, tmp_path, name), {"drops-all"})
    finally:
        os.seteuid(own_uid)
    assert list(result.unknown) == unknown
