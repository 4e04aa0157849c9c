"""Test that `make durations` stores a run, and compares the stored sum with CI's budget."""

import pytest

from tests.support import durations
from tests.support.levels import CI, GATE


@pytest.fixture(autouse=True)
def _stored_files(tmp_path, monkeypatch):
    (tmp_path / "build").mkdir()
    for level in (CI, GATE):
        (tmp_path / level).touch()
        monkeypatch.setitem(durations.STORED, level, tmp_path / level)


def store(checkout, level, cpu_s):
    lines = [f"{seconds}\t{seconds}\t{name}\n" for name, seconds in cpu_s.items()]
    (checkout / durations.MEASURED[level]).write_text("".join(lines))
    return durations.main(["--store", f"--level={level}", f"--checkout={checkout}"])


def test_the_budget_counts_each_test_once_however_quick_it_is(tmp_path):
    full = {f"a.py::test[{case}]": durations.BUDGET_CPU_S / 2 for case in (4, 6)}
    assert store(tmp_path, CI, full) == 0
    assert store(tmp_path, CI, full | {"b.py::test": 0.2}) == 1
    assert durations.main([f"--checkout={tmp_path / 'fresh'}"]) == 1


def test_a_slower_machine_fits_the_budget_and_a_slower_test_does_not(tmp_path):
    names = [f"{number}.py::test" for number in range(durations.COMPARED_FILES_MIN)]
    share_s = durations.BUDGET_CPU_S / len(names)
    assert store(tmp_path, CI, dict.fromkeys(names, share_s)) == 0
    slower = dict.fromkeys(names, 2 * share_s)
    assert store(tmp_path, CI, slower) == 0
    assert store(tmp_path, CI, slower | {names[0]: 3 * share_s}) == 1


def test_the_gate_is_stored_apart_from_the_budget(tmp_path):
    assert store(tmp_path, GATE, {"a.py::test": 2 * durations.BUDGET_CPU_S}) == 0
    assert set(durations.read(tmp_path / GATE)) == {"a.py", "a.py::test"}


def test_nothing_is_stored_without_a_run(tmp_path):
    with pytest.raises(SystemExit, match="2"):
        durations.main(["--store", f"--checkout={tmp_path}"])
