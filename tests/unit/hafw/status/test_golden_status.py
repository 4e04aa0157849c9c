"""Test the output of status, doctor, metrics and `watch` for each fault against recordings.

After a deliberate change, run ``python -m tests.unit.hafw.status.test_golden_status`` and read the
diff.
"""

import json
from datetime import UTC, datetime
from pathlib import Path

import pytest
from msgspec.structs import replace

from hafw.features.metrics.catalogue import exposition, metric_tables, samples_of
from hafw.status.causes import find_causes
from hafw.status.document import merge
from hafw.status.facts import PeerReportFacts
from hafw.status.overview import render_overview
from hafw.status.peer_report import accept_report
from hafw.status.report import encode_report
from hafw.status.rows import build_tables
from hafw.status.watch_events import Watcher
from hafw.tools.doctor.status_findings import findings_from_status
from tests.support.node_facts import CONFIG, IDS, build_report, document, healthy
from tests.support.status_faults import FAULTS

GOLDEN = Path(__file__).with_name("golden_status")
NOW = datetime(1970, 1, 1, 0, 10, tzinfo=UTC)
METRICS = ("hafw_problems", "hafw_fit", "hafw_unfit", "hafw_condition")


def asked_on(node, nodes):
    """Return the status document of one node, which knows the others by their reports."""
    heard = [
        PeerReportFacts(
            accept_report(CONFIG, IDS[name], encode_report(build_report(CONFIG, at))), 5.0
        )
        for name, at in nodes.items()
        if name != node
    ]
    return merge("lab", [build_tables(CONFIG, replace(nodes[node], heard=heard))])


def metric_lines(facts):
    samples = samples_of(metric_tables(build_tables(CONFIG, facts)))
    lines = exposition("lab", facts.node, samples).splitlines()
    return [line for line in lines if line.startswith(METRICS) and not line.endswith("} 0")]


def outputs(nodes):
    status, watcher = document(nodes), Watcher()
    watcher.update(document(healthy()), None)
    events = watcher.update(status, None) + watcher.update(document(healthy()), None)
    findings = findings_from_status({**status, "problems": find_causes(status["problems"])}, ())
    sections = {
        "status of all nodes": render_overview(status, width=120, now=NOW).splitlines(),
        "status on gw1": render_overview(asked_on("gw1", nodes), width=120, now=NOW).splitlines(),
        "JSON": map(json.dumps, status["problems"]),
        "doctor": [
            f"{node} [{at.check}] {at.severity}: {at.problem} {at.commands} {at.advice}".rstrip()
            for node, at in findings
        ],
        "metrics": [line for facts in nodes.values() for line in metric_lines(facts)],
        "watch": [f"{at['event']} {at['scope']}: {at['text']}" for at in events],
    }
    return "".join(
        f"== {title}\n" + "".join(f"{line}\n" for line in lines if line)
        for title, lines in sections.items()
    )


def golden_file(fault):
    return GOLDEN / f"{fault.lower().replace(' ', '-')}.txt"


@pytest.mark.system
@pytest.mark.parametrize("fault", FAULTS)
def test_the_outputs_are_those_recorded(fault):
    assert outputs(FAULTS[fault]().nodes) == golden_file(fault).read_text()


if __name__ == "__main__":
    GOLDEN.mkdir(exist_ok=True)
    for name, make in FAULTS.items():
        golden_file(name).write_text(outputs(make().nodes))
