"""Test the main drill outside a checkout, with hafw installed from a wheel and from git."""

import subprocess
import sys

import pytest

from tests.support.paths import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.timed, pytest.mark.long, pytest.mark.online]


@pytest.fixture
def wheel(tmp_path):
    pip = [sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "--no-build-isolation"]
    subprocess.run([*pip, "-w", tmp_path, ROOT], check=True)
    [built] = tmp_path.glob("hafw-*.whl")
    return str(built)


@pytest.mark.usefixtures("lab_alone")
@pytest.mark.parametrize("source", ["wheel", "git"])
def test_a_power_cut_loses_no_flow(source, request, tmp_path):
    what = f"git+file://{ROOT}" if source == "git" else request.getfixturevalue("wheel")
    place = tmp_path / "installed"
    subprocess.run([sys.executable, "-m", "venv", place], check=True)
    subprocess.run([place / "bin/pip", "install", "-q", what], check=True)
    done = subprocess.run(
        [place / "bin/hafwctl", "drill", "run", "power-cut"],
        cwd=tmp_path, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
