"""Test which exits of a lab's daemons count as a crash loop."""

import json
import signal

import pytest

from hafw.base.paths import NodePaths
from hafw.lab.crashes import CRASHES_MIN, find_crash_loop
from hafw.lab.files import lab_directory

TRACEBACK = '  | Traceback:\n  | ValueError: planted\n  +-----\n{"event": "started"}\nTraceb'


@pytest.fixture(params=["hafwd", "syncd"])
def after_exits(request, tmp_path, monkeypatch):
    """Return a function that logs exits of a daemon on gw2, and returns what is found."""
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    lab_directory().mkdir()
    NodePaths("gw2").run.mkdir()

    def find(codes):
        if request.param == "hafwd":
            exits = [{"event": "hafwd_ended", "node": "gw2", "code": code} for code in codes]
            supervisor_log = lab_directory() / "labd.log"
            log = lab_directory() / "gw2.hafwd.log"
        else:
            exits = [
                {"event": "child_exited", "child": "syncd", "exit_code": code} for code in codes
            ]
            supervisor_log = lab_directory() / "gw2.hafwd.log"
            log = NodePaths("gw2").run / "syncd.log"
        supervisor_log.write_text("".join(f"{json.dumps(entry)}\n[1]\n{{\n" for entry in exits))
        log.write_text(TRACEBACK)
        return find_crash_loop(["gw1", "gw2"])

    return find


@pytest.mark.parametrize(
    ("code", "cause"), [(1, "ValueError: planted"), (-signal.SIGILL, "SIGILL")]
)
def test_a_crash_loop_is_shown_with_its_cause(after_exits, code, cause):
    assert f"gw2: {cause} " in after_exits([code] * CRASHES_MIN)


@pytest.mark.parametrize("code", [0, None, -signal.SIGKILL, -signal.SIGTERM])
def test_a_daemon_that_is_stopped_or_killed_does_not_crash(after_exits, code):
    assert after_exits([code] * 2 * CRASHES_MIN) is None


@pytest.mark.parametrize("codes", [[], [1] * (CRASHES_MIN - 1), [0, 1] * CRASHES_MIN])
def test_occasional_crashes_are_no_loop(after_exits, codes):
    assert after_exits(codes) is None
