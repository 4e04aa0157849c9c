"""Test the apt repository and the checksums of a release, and make on a system without apt."""

import runpy
import shutil
import subprocess
import sys

import pytest

from tests.packaging.building import ROOT, run

SUFFIXES = {"trixie": "deb13", "bookworm": "deb12"}
CONTROL = """\
Package: hafw
Version: 0.9.0~dev1+gabc+{suffix}
Architecture: {architecture}
Maintainer: test <test@example.org>
Description: a summary
 A second line.
"""


@pytest.fixture
def script(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "debian")
    yield runpy.run_path(str(ROOT / "debian/release.py"))
    del sys.modules["build"]


@pytest.mark.parametrize("wanted", SUFFIXES)
def test_apt_fetches_the_package_of_its_debian_release(script, wanted, tmp_path):
    for name in ("package/DEBIAN", "etc/apt", "var/lib/apt/lists", "var/cache/apt"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "package/DEBIAN").chmod(0o755)
    repository = tmp_path / "repository"
    architecture = run("dpkg", "--print-architecture").stdout.strip()
    for suite, suffix in SUFFIXES.items():
        control = CONTROL.format(suffix=suffix, architecture=architecture)
        (tmp_path / "package/DEBIAN/control").write_text(control)
        package = tmp_path / f"{suite}.deb"
        assert run("dpkg-deb", "--build", tmp_path / "package", package).returncode == 0
        script["add_suite"](repository, suite, package)

    source = f"deb [trusted=yes] file:{repository} {wanted} main\n"
    (tmp_path / "etc/apt/sources.list").write_text(source)
    config = tmp_path / "apt.conf"
    config.write_text(f'Dir "{tmp_path}";\nAPT::Sandbox::User "root";\n')
    for arguments in (["update"], ["download", "hafw"]):
        done = run("env", f"APT_CONFIG={config}", "apt-get", *arguments, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
    (fetched,) = tmp_path.glob("hafw_*.deb")
    assert fetched.read_bytes() == (tmp_path / f"{wanted}.deb").read_bytes()


def test_sha256sum_notices_a_changed_file(script, tmp_path):
    package = tmp_path / "apt/hafw.deb"
    package.parent.mkdir()
    package.write_text("first")
    script["write_checksums"](tmp_path)
    assert run("sha256sum", "--check", "SHA256SUMS", cwd=tmp_path).returncode == 0
    package.write_text("second")
    assert run("sha256sum", "--check", "SHA256SUMS", cwd=tmp_path).returncode == 1


@pytest.mark.parametrize(
    ("target", "package", "code"),
    [("debian", "nftables", 0), ("peers", "keepalived", 0), (".venv/.programs", "radvd", 2)],
)
def test_without_apt_make_lists_the_packages(target, package, code, tmp_path):
    for program in ("make", "find", "seq"):
        (tmp_path / program).symlink_to(shutil.which(program))
    (tmp_path / "debian").symlink_to(ROOT / "debian")
    done = subprocess.run(
        ["make", "-f", ROOT / "Makefile", "-o", ".venv/.created", "-o", "Makefile", target],
        cwd=tmp_path, env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == code, done.stderr
    assert package in done.stderr.split()
