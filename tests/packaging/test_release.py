"""Test the apt repository and the checksums of a release, and make on a system without apt."""

import runpy
import shutil
import subprocess
import sys

import pytest

from tests.packaging.building import ROOT, run

CONTROL = """\
Package: hafw
Version: 0.9.0~dev1+gabc+deb12
Architecture: all
Maintainer: test <test@example.org>
Description: a summary
 A second line.
"""


@pytest.fixture
def script(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "debian")
    yield runpy.run_path(str(ROOT / "debian/release.py"))
    del sys.modules["build"]


def test_apt_fetches_the_package_from_the_repository(script, tmp_path):
    for name in ("package/DEBIAN", "repository", "etc/apt", "var/lib/apt/lists", "var/cache/apt"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "package/DEBIAN").chmod(0o755)
    (tmp_path / "package/DEBIAN/control").write_text(CONTROL)
    repository = tmp_path / "repository"
    assert run("dpkg-deb", "--build", tmp_path / "package", repository).returncode == 0
    script["write_apt_index"](repository)

    (tmp_path / "etc/apt/sources.list").write_text(f"deb [trusted=yes] file:{repository} ./\n")
    config = tmp_path / "apt.conf"
    config.write_text(f'Dir "{tmp_path}";\nAPT::Sandbox::User "root";\n')
    for arguments in (["update"], ["download", "hafw"]):
        done = run("env", f"APT_CONFIG={config}", "apt-get", *arguments, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
    (package,) = repository.glob("*.deb")
    assert (tmp_path / package.name).read_bytes() == package.read_bytes()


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
    done = subprocess.run(
        ["make", "-f", ROOT / "Makefile", "-o", ".venv/.created", "-o", "Makefile", target],
        cwd=tmp_path, env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == code, done.stderr
    assert package in done.stderr.split()
