"""Test that a gateway needs the native module, and that a witness does not."""

import importlib
import subprocess
import sys

import pytest

from sync.native import _codec
from sync.native.loader import load
from tests.support.paths import ROOT

WITHOUT_THE_MODULE = """
import sys
sys.modules["sync.native._codec"] = sys.modules["cluster.native._pulses"] = None
from pathlib import Path
import cluster.leased.daemon, cluster.raft.daemon, hafw.cli.main, hafw.node.daemon, hafw.node.node
import hafw.features.operations.gateways
from hafw.config.load import load_cluster
from hafw.base.crypto.cipher import cipher_factory
from hafw.node.dependencies import _missing_features
cipher_factory()(bytes(32)).seal_bytes(bytes(12), b"text", b"")
config = load_cluster(Path("hafw/lab/cluster.yaml"))
roles = {node.role: name for name, node in config.nodes.items()}
for role in ("gateway", "witness"):
    print(any("native module" in lack for lack in _missing_features(config, roles[role])))
"""


def test_only_a_gateway_refuses_to_start_without_the_module():
    said = subprocess.check_output([sys.executable, "-c", WITHOUT_THE_MODULE], text=True, cwd=ROOT)
    assert said.split() == ["True", "False"]


@pytest.mark.parametrize(
    ("error", "cause"),
    [(ModuleNotFoundError(), "was not built"), (ImportError("no version"), "no version")],
)
def test_the_message_names_the_cause_and_the_remedy(monkeypatch, error, cause):
    def refuse(name):
        raise error

    monkeypatch.setattr(importlib, "import_module", refuse)
    module, problem = load()
    assert module is None
    assert cause in problem
    assert "gcc" in problem


def test_the_module_is_of_no_use_without_libcrypto(monkeypatch):
    assert load() == (_codec, "")
    monkeypatch.setattr(_codec, "crypto_problem", lambda: "libcrypto.so.3: it is not there")
    module, problem = load()
    assert module is None
    assert "libcrypto.so.3" in problem
