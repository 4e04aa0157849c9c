"""Test the wheel, built from the sdist and installed as the manual describes."""

import re
import shutil
import sys
import zipfile

import pytest

from tests.packaging.building import ROOT, build_wheel, copy_tree, run, tracked
from tests.packaging.conftest import new_machine
from tests.packaging.test_deb import CLUSTER, SCRIPTS

pytestmark = pytest.mark.online
PAGE = ROOT / "docs/operating/platforms.md"


@pytest.fixture(scope="module")
def gateway(wheel, tmp_path_factory):
    """Yield a machine on which the commands of "Without the package" have been run.

    The machine has no network, so the packages that pip needs are placed next to the wheel.
    """
    folder = tmp_path_factory.mktemp("copied")
    units = (*ROOT.glob("debian/*.service"), *ROOT.glob("debian/*.target"))
    for file in (wheel, *units):
        shutil.copy(file, folder)
    shutil.copytree(ROOT / "requirements", folder / "requirements")
    done = run(
        sys.executable, "-m", "pip", "download", "-q", "--require-hashes",
        "-r", "requirements/run.txt", "-d", "packages", cwd=folder,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    section = PAGE.read_text().partition("## Without the package")[2]
    commands = re.findall(r"^gw1# (.+)$", section, re.MULTILINE)
    assert len(commands) == 5
    with new_machine() as machine:
        machine.sh("mkdir -p /etc/systemd/system /etc/hafw")
        given = f"cd {folder}\nexport PIP_NO_INDEX=1 PIP_FIND_LINKS=packages"
        machine.sh("\n".join([given, *commands]))
        yield machine


def test_what_git_refuses_is_an_error_not_an_empty_tree(tmp_path):
    with pytest.raises(AssertionError, match="not a git repository"):
        tracked(root=tmp_path)


def test_the_wheel_holds_three_packages_and_their_data(wheel):
    names = zipfile.ZipFile(wheel).namelist()
    tops = {name.split("/")[0] for name in names if ".dist-info" not in name}
    assert tops == {"hafw", "cluster", "sync"}
    for data in (
        "hafw/VERSION",
        "hafw/py.typed",
        "hafw/lab/cluster.yaml",
        "hafw/lab/hafwd.service",
        "hafw/lab/policy.yaml",
        "hafw/lab/clock_step.c",
    ):
        assert data in names
    modules = {name for name in tracked("hafw", "cluster", "sync") if name.endswith(".py")}
    assert "hafw/base/paths.py" in modules
    assert modules | set(tracked("hafw/node/web")) <= set(names)
    programs = {name[4:-2] for name in tracked("bpf") if name.endswith(".bpf.c")}
    assert "gate.bpf" in programs
    assert {f"hafw/kernel/bpf_objects/{name}.o" for name in programs} <= set(names)
    assert "sync/native/_codec.pyi" in names
    assert any(name.startswith("cluster/native/_pulses.cpython") for name in names)
    assert [
        name for name in names if name.startswith("sync/native/_codec.") and name.endswith(".so")
    ]


def test_without_a_compiler_the_wheel_is_whole_but_for_the_native_codec(wheel, tmp_path):
    built, said = build_wheel(copy_tree(tmp_path / "tree"), tmp_path, "CC=false")
    assert built.name.split("-")[1] == wheel.name.split("-")[1], "the sdist keeps the version"
    assert "WITHOUT THE NATIVE CODEC" in said
    names = zipfile.ZipFile(built).namelist()
    whole = zipfile.ZipFile(wheel).namelist()
    assert {name for name in names if ".dist-info" not in name} == {
        name for name in whole if ".dist-info" not in name and not name.endswith(".so")
    }


def test_the_pure_wheel_fits_every_platform_and_lacks_only_the_native_modules(wheel, tmp_path):
    pure, _ = build_wheel(copy_tree(tmp_path / "tree"), tmp_path, "HAFW_SKIP_NATIVE=1")
    assert pure.name.endswith("-py3-none-any.whl")
    whole = zipfile.ZipFile(wheel).namelist()
    assert set(zipfile.ZipFile(pure).namelist()) == {
        name for name in whole if not name.endswith(".so")
    }


def test_without_clang_there_is_no_wheel_and_the_message_says_what_to_install(tmp_path):
    with pytest.raises(AssertionError, match="apt-get install clang libbpf-dev"):
        build_wheel(copy_tree(tmp_path / "tree"), tmp_path, "CLANG=no-such-clang")


def test_the_installed_codec_loads(gateway):
    code = "from sync.native.loader import load; print(bool(load()[0]))"
    assert gateway.run("/opt/hafw/bin/python", "-c", code) == "True\n"


def test_the_three_packages_come_from_one_folder(gateway):
    code = "import hafw, cluster, sync; print(*hafw.__path__, *cluster.__path__, *sync.__path__)"
    folders = gateway.run("/opt/hafw/bin/python", "-c", code).split()
    assert len({folder.rpartition("/")[0] for folder in folders}) == 1


@pytest.mark.parametrize("script", SCRIPTS)
def test_console_script_answers_help(script, gateway):
    assert "usage" in gateway.run(f"/usr/local/sbin/{script}", "--help").lower()


def test_the_unit_starts_what_was_installed_and_it_can_be_removed(gateway):
    unit = gateway.sh("cd /etc/systemd/system; cat hafwd.service hafw-boot.service hafw-lease@*")
    for program in re.findall(r"^Exec\w+=[-+!@:]*(\S+)", unit, re.MULTILINE):
        gateway.sh(f"test -x {program}")
    gateway.sh(f"cat > /etc/hafw/cluster.yaml <<'END'\n{CLUSTER}END")
    [command] = re.findall(r"`(/opt/hafw/bin/python -m \S+removal .+?)`", PAGE.read_text())
    gateway.sh(command)
