"""Test that a BACKUP whose kernel has no PPPoE says so before it has to dial."""

import asyncio
from ipaddress import IPv4Interface
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import structlog

from hafw.base.conditions.model import KINDS, Failover
from hafw.base.paths import NodePaths
from hafw.features.providers import lines, requirements
from hafw.features.uplinks.line_state import LineState
from hafw.runtime.faults import FaultSource
from tests.support.checks import with_providers


@pytest.mark.parametrize(
    ("files", "is_usable"),
    [
        ({"pppoe": "Id       Address              Device\n"}, True),
        ({"modules.dep": "kernel/drivers/net/ppp/pppoe.ko.xz: kernel/pppox.ko.xz\n"}, True),
        ({"modules.dep": "kernel/drivers/net/macvlan.ko:\n"}, False),
        ({}, False),
    ],
)
def test_a_backup_needs_pppoe_loaded_or_installed(tmp_path, monkeypatch, files, is_usable):
    for root in ("RUN", "LIB"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(requirements, "SESSIONS", tmp_path / "pppoe")
    monkeypatch.setattr(requirements, "_MODULES", tmp_path / "modules.dep")
    monkeypatch.setattr(lines, "missing_programs", lambda _provider: [])
    channel = SimpleNamespace(serve=lambda *_: None)
    peers = SimpleNamespace(config=with_providers(), paths=NodePaths("gw2"), channel=channel)
    faults = []
    component = lines.ProviderLines(
        peers, lambda _: None, FaultSource(faults.extend), print, structlog.get_logger()
    )
    component._report_faults()
    component._announce()
    withdrawing = {code for code, kind in KINDS.items() if Failover.BLOCKED in kind.failover}
    found = [row.fields["provider"] for row in component.conditions() if row.code in withdrawing]
    assert found == ([] if is_usable else ["dsl"])
    assert len(faults) == len(found)


def test_the_ruleset_learns_a_sessions_address_before_the_session_gets_routes(
    tmp_path, monkeypatch
):
    for root in ("RUN", "LIB"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    channel = SimpleNamespace(serve=lambda *_: None)
    peers = SimpleNamespace(
        config=with_providers(), paths=NodePaths("gw2"), channel=channel, heard=set
    )
    component = lines.ProviderLines(
        peers, lambda _: None, FaultSource(list), print, structlog.get_logger()
    )
    steps = []
    monkeypatch.setattr(lines, "update_line_sets", lambda new, *_: steps.append(new.public["dsl"]))
    monkeypatch.setattr(component, "_publish", lambda _event: None)
    monkeypatch.setattr(component, "_arm_watches", lambda: None)
    monkeypatch.setattr(component, "_read_devices", AsyncMock(return_value={}))

    def install(*_entries, now):
        steps.append("routes")
        return {}

    monkeypatch.setattr(component._installer, "install", install)
    asyncio.run(component.reconcile())

    address = IPv4Interface("203.0.113.50/32")
    [line] = [line for line in component._lines if line.name == "dsl"]
    monkeypatch.setattr(line, "state", lambda: LineState("ppp-dsl", addresses=(address,)))
    asyncio.run(component.reconcile())
    asyncio.run(component.reconcile())
    assert steps == ["routes", (address.packed,), "routes", "routes"]
