"""Test which updates count as kept back, with the real apt and an archive of made-up packages."""

import shutil
from pathlib import Path

import pytest

from hafw.base.paths import NodePaths
from hafw.node.restart.installer import Installer
from hafw.node.restart.upgrade import RunJob

pytestmark = [
    pytest.mark.integration,
    pytest.mark.quick,
    pytest.mark.skipif(not shutil.which("apt-get"), reason="needs apt"),
]
UPDATES = {
    "due": "",
    "phased": "Phased-Update-Percentage: 0\n",
    "needs-phased": "Depends: phased (>= 2)\n",
    "held": "",
}


def stanza(name, version, more):
    return f"Package: {name}\nVersion: {version}\nArchitecture: all\n{more}\n"


def test_only_an_update_that_is_due_counts_as_kept_back(tmp_path, monkeypatch):
    installed = offered = ""
    for name, fields in UPDATES.items():
        wanted = "hold" if name == "held" else "install"
        installed += stanza(name, 1, f"Status: {wanted} ok installed\n")
        offered += stanza(name, 2, f"Filename: {name}.deb\nSize: 1\n{fields}")
    (tmp_path / "status").write_text(installed)
    (tmp_path / "Packages").write_text(offered)
    (tmp_path / "sources.list").write_text(f"deb [trusted=yes] file:{tmp_path} ./\n")
    (tmp_path / "lists/partial").mkdir(parents=True)
    (tmp_path / "apt.conf").write_text(f"""
        Dir::Etc "{tmp_path}"; Dir::State "{tmp_path}"; Dir::Cache "{tmp_path}";
        Dir::State::status "{tmp_path}/status"; APT::Sandbox::User root;
        APT::Machine-ID "{"1" * 32}"; Dir::Bin::ischroot /bin/false;
    """)
    monkeypatch.setenv("APT_CONFIG", str(tmp_path / "apt.conf"))
    monkeypatch.setenv("HAFW_LIB_ROOT", str(tmp_path))
    order = RunJob("a" * 32, "prepare", system=True)
    installer = Installer(NodePaths("gw1"), Path("cluster.yaml"), order)
    installer._apt("update")
    changes = installer._changes()
    assert (list(changes.versions), changes.kept_back) == (["due"], ("held",))
