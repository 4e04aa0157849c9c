"""Keep the tests of setup from preparing the machine on which they run."""

import pytest

from hafw.cli import setup_prepare


@pytest.fixture(autouse=True)
def _nothing_to_prepare(monkeypatch):
    monkeypatch.setattr(setup_prepare, "node_checks", lambda _examined: {})
    monkeypatch.setattr(setup_prepare, "setup_port_checks", lambda *_: {})
