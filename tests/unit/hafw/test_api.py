"""Test that `hafw.api` matches its reference page, and that the page's examples run."""

import re
import subprocess
import sys

from hafw import api
from tests.support.api_page import PAGE, examples


def check_example(file):
    command = [sys.executable, "-c", examples()[0], file]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_the_page_names_everything_that_is_exported():
    assert set(api.__all__) <= set(re.findall(r"`(\w+)", PAGE.read_text()))
    assert all(hasattr(api, name) for name in api.__all__)


def test_the_example_compiles_the_policy_of_the_lab():
    assert re.fullmatch(r"\d\d+ nftables commands\n", check_example(api.Lab().source).stdout)


def test_the_example_reports_a_mistake_with_its_line(tmp_path):
    file = tmp_path / "cluster.yaml"
    file.write_text("name: edge\nnodes: 3\n")
    result = check_example(file)
    assert result.returncode == 1
    assert f"{file}:2: nodes" in result.stderr
