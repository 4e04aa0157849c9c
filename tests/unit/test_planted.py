"""Test that the mistakes of `tests.planted` still apply, and that only a real failure counts."""

import pytest

from tests.planted import MISTAKES, Mistake, check
from tests.support.paths import ROOT

TEST = """
import product
import pytest

@pytest.mark.runs(part="ci")
class TestProduct:
    def test_answer(self):
        assert product.ANSWER == 42
"""


@pytest.mark.parametrize("mistake", MISTAKES, ids=lambda mistake: mistake.name)
def test_the_mistake_still_applies(mistake):
    source = (ROOT / mistake.file).read_text()
    changed = mistake.apply(source)
    assert changed != source
    if mistake.file.endswith(".py"):
        compile(changed, mistake.file, "exec")
    file, _, test = mistake.tests.partition("::")
    assert f"def {test.partition('[')[0]}" in (ROOT / file).read_text()


@pytest.mark.system
@pytest.mark.parametrize(
    ("file", "right", "wrong", "expected"),
    [
        ("product.py", "42", "43", "caught"),
        ("product.py", "42", "6 * 7", "SURVIVED"),
        ("product.py", "42", "(", "TEST ERROR"),
        ("product.py", "41", "43", "FAILS WITHOUT IT"),
        ("bpf/build.py", "42", "(", "BUILD ERROR"),
    ],
)
def test_only_a_failure_that_the_mistake_causes_counts(
    tmp_path, monkeypatch, file, right, wrong, expected
):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (tmp_path / "bpf").mkdir()
    (tmp_path / "bpf/build.py").touch()
    (tmp_path / file).write_text(f"ANSWER = {right}")
    (tmp_path / "test_product.py").write_text(TEST)
    mistake = Mistake("toy", "toy", file, right, wrong, "test_product.py")
    with (tmp_path / "log").open("w") as log:
        outcome, _ = check(tmp_path, log, mistake)
    assert outcome == expected
    assert (tmp_path / file).read_text() == f"ANSWER = {right}"
