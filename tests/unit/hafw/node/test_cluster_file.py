"""Test how hafwd notices a cluster.yaml that differs from the one that it runs."""

import asyncio
import os
import sys
from contextlib import closing

import pytest
import structlog
from structlog.testing import LogCapture

from hafw.base.errors import RefusedError
from hafw.base.paths import NodePaths
from hafw.features.ruleset.manager import PolicyManager
from hafw.lab.config_files import default_config_file
from hafw.revisions import cluster_file
from hafw.revisions.cluster_file import ClusterFile, compare_with_file
from hafw.runtime.component import ReloadRequested
from tests.support.node_facts import CONFIG

TEXT = default_config_file().read_text()
EDITED = TEXT.replace("192.0.2.254", "192.0.2.254, 192.0.2.253")


@pytest.fixture
def file(tmp_path):
    (tmp_path / "cluster.yaml").write_text(TEXT)
    return tmp_path / "cluster.yaml"


@pytest.fixture
def logged():
    return LogCapture()


@pytest.fixture
def monitor(file, logged):
    log = structlog.wrap_logger(None, [logged], wrapper_class=structlog.BoundLogger)
    with closing(ClusterFile(CONFIG, file, TEXT, log)) as made:
        yield made


def tick(monitor):
    asyncio.run(monitor.reconcile())
    return [condition.code for condition in monitor.conditions()]


@pytest.mark.parametrize("more", ["", "# A comment.\n", "repair_policy: true\n"])
def test_only_the_meaning_counts(file, more):
    file.write_text(TEXT + more)
    assert compare_with_file(CONFIG, TEXT, file) is None


def test_an_edit_names_the_sections(file):
    file.write_text(EDITED + "repair_policy: false\n")
    found = compare_with_file(CONFIG, TEXT, file)
    assert found is not None
    assert sorted(str(found.fields["what"]).split(", ")) == ["groups", "repair_policy"]


@pytest.mark.parametrize("content", [b"secret: [", TEXT.encode() + b"secret: 1\n", b"\xff", b""])
def test_an_invalid_file_is_not_quoted(file, content):
    file.write_bytes(content)
    found = compare_with_file(CONFIG, TEXT, file)
    assert found is not None
    assert (found.code, found.fields) == ("cluster_file_invalid", {"file": str(file)})


def test_a_warning_waits_for_the_editor_and_ends_with_the_edit(monitor, file):
    assert tick(monitor) == tick(monitor) == []
    for _ in range(3):
        file.unlink()
        assert [tick(monitor), tick(monitor)] == [[], ["cluster_file_invalid"]]
        file.write_text(EDITED)
        assert tick(monitor) == ["cluster_file_edited"]
        file.write_text(TEXT)
        assert tick(monitor) == []


def test_an_unchanged_file_is_read_once(monitor, monkeypatch):
    reads = []
    monkeypatch.setattr(cluster_file, "read_cluster_text", lambda at: reads.append(at) or TEXT)
    assert [tick(monitor) for _ in range(5)] == [[]] * 5
    assert len(reads) == 1


@pytest.mark.parametrize(("text", "events"), [(TEXT, []), (EDITED, ["restart_needed"])], ids=len)
def test_a_reload_logs_that_an_edit_needs_a_restart(monitor, file, logged, text, events):
    file.write_text(text)
    monitor.on_event(ReloadRequested())

    async def one_pass():
        async def stop(_next_pass):
            raise TimeoutError

        monitor._wait = stop
        with pytest.raises(TimeoutError):
            await monitor.run()

    asyncio.run(one_pass())
    assert [entry["event"] for entry in logged.entries] == events


def test_the_policy_is_compiled_for_the_running_file(monitor, file, tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    paths = NodePaths("gw1")
    paths.run.mkdir()
    worker = (
        "import sys; print('{\"ok\": %s}' % str('.253' not in open(sys.argv[1]).read()).lower())"
    )

    def manager(running):
        return PolicyManager(
            paths, configured=tmp_path / "policy.yaml", config_file=file,
            command=[sys.executable, "-S", "-c", worker, str(running)],
            cpus=frozenset(os.sched_getaffinity(0)), in_kernel=lambda: True,
            running_file=running, is_edited=monitor.is_edited,
        )  # fmt: skip

    file.write_text(EDITED)
    assert [tick(monitor), tick(monitor)] == [[], ["cluster_file_edited"]]
    asyncio.run(manager(monitor.running).load())
    assert manager(monitor.running).up_to_date()
    assert not manager(file).up_to_date(), "a hafwd that starts with the edit must compile again"
    with pytest.raises(RefusedError, match=str(file)):
        asyncio.run(manager(file).prepare(tmp_path / "policy.yaml"))
