"""Test that hafwctl stays off the lease loop's CPU when it reads conntrack tables."""

import os
from contextlib import nullcontext
from unittest.mock import Mock

import click

from hafw.cli.traffic.gateways import ClusterTables
from hafw.config import cpus
from hafw.config.sections import CpuConfig
from hafw.features.operations import gateways
from tests.support.node_facts import CONFIG, document, facts


def test_from_the_first_table_to_the_end_of_the_command(monkeypatch):
    given, before = [], os.sched_getaffinity(0)
    monkeypatch.setattr(os, "sched_setaffinity", lambda _, wanted: given.append(wanted))
    monkeypatch.setattr(cpus, "usable_cpus", lambda: frozenset({4, 5, 6}))
    monkeypatch.setattr(gateways, "node_namespace", lambda *_: nullcontext())
    monkeypatch.setattr(gateways, "LocalConntrackTable", Mock())
    monkeypatch.setattr(gateways, "collect", lambda _: document({"gw1": facts("gw1")}))
    config = CONFIG.model_copy(update={"cpus": CpuConfig(lease=5)})
    with click.Context(click.Command("list")):
        ClusterTables(Mock(nodes=["gw1"], config=lambda: config)).table("gw1")
        assert given == [{4, 6}]
    assert given == [{4, 6}, before]
