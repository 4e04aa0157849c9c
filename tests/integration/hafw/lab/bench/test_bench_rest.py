"""Test that every figure of `make bench-rest` is plausible, and that all nodes survive
it.
"""

from pathlib import Path

import pytest

from tests.bench import rest
from tests.bench.harness import UsageMeter, wakeup_count
from tests.bench.rest import measure_rest, render_rest

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timed,
    pytest.mark.timeout(600),
    pytest.mark.gate("revisions"),
]


def test_every_figure_is_produced_and_could_be_true(default_lab):
    report = measure_rest(default_lab, 2.0, lambda _text: None)
    text = render_rest(report)
    found = {
        (figure.name.replace(" (ACTIVE)", ""), figure.system): figure for figure in report.figures
    }
    daemons = {"gw1": 4, "gw2": 4, "wit": 3}  # A witness replicates nothing.
    assert sorted(name for name, _ in found) == sorted(
        [f"CPU, {n}" for n, count in daemons.items() for _ in range(count + 1)]
        + [f"wake-ups, {n}" for n, count in daemons.items() for _ in range(count)]
        + [f"memory, {n}" for n in daemons for _ in range(3)]
    ), text
    assert sum("(ACTIVE)" in figure.name for figure in report.figures) == 9, text
    for (name, system), figure in found.items():
        assert 0 < figure.value < 5000, (name, text)
        assert figure.name in text
        if system in ("leased", "syncd", "all"):
            assert figure.floor, (name, text)
            assert figure.ratio == pytest.approx(figure.value / figure.floor)
    default_lab.wait_ready(30)


def test_the_total_includes_every_thread(default_lab, monkeypatch):
    counted = set()

    def count(thread):
        counted.add(thread)
        return wakeup_count(thread)

    monkeypatch.setattr(rest, "wakeup_count", count)
    assert rest.total_wakeups(default_lab, 0.3) > 0
    for node in default_lab.config.nodes:
        tasks = Path(f"/proc/{default_lab.pids(node)['leased']}/task")
        assert len(counted & {int(task.name) for task in tasks.iterdir()}) > 1


def test_root_helpers_are_metered_with_their_daemons(default_lab, monkeypatch):
    metered = set()

    def meter(*pids, **options):
        names = [Path(f"/proc/{pid}/comm").read_text().strip() for pid in pids]
        metered.add((pids[0], *names[1:]))
        return UsageMeter(*pids, **options)

    monkeypatch.setattr(rest, "UsageMeter", meter)
    rest._sample_daemons(default_lab, 0.0)
    pids = default_lab.pids("gw1")
    expected = {
        (pids["leased"], "leased-helper"),
        (pids["syncd"], "syncd-helper"),
        (pids["hafwd"],),
    }
    assert expected <= metered


@pytest.mark.parametrize(("daemon", "library"), [("hafwd", "libssl"), ("leased", "liblzma")])
def test_a_daemon_does_not_map_a_library_that_it_never_uses(default_lab, daemon, library):
    assert library not in Path(f"/proc/{default_lab.pids('wit')[daemon]}/maps").read_text()
