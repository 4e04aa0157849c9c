"""Test the Ansible role with the Debian package, on three lab hosts that systemd has booted.

Run with `make gate-ansible`. Ansible uses its local connection, with a shell that enters the host.
"""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.booted_lab import NOTHING_ENABLED, booted_lab
from tests.support.own_lab import FOLDER
from tests.support.paths import ROOT

# The package and the six plays need minutes of CPU time, and starve beside other labs.
pytestmark = [
    pytest.mark.integration,
    pytest.mark.online,
    pytest.mark.alone,
    pytest.mark.gate("ansible"),
]
PLAYBOOK = ROOT / "build/ansible-venv/bin/ansible-playbook"
NODES = ("gw1", "gw2", "wit")
QUICK_APT = """
rm -rf /var/lib/apt/lists/*_* /var/lib/man-db/auto-update /etc/apt/sources.list.d/*
mkdir /mirror
printf 'Package: in-the-mirror\\nVersion: 1\\nArchitecture: all\\n' >/mirror/Packages
echo 'deb [trusted=yes] copy:/mirror ./' >/etc/apt/sources.list
"""
LEASED_PID = "pgrep -f 'hafw-[l]eased|cluster[.]leased'"
LISTS = {"blocked": ["100.64.0.0/24", "2001:db8:bad::/48"], "banned": ["100.64.1.1"]}


def connection(host, folder):
    """Return the variables with which the local connection reaches a booted host."""
    shell, temporary = folder / f"{host.name}.sh", Path(f"/run/ansible-{host.name}")
    shell.write_text(
        f"#!/bin/sh\nexec nsenter --target {host.pid} -m -n -p -u "
        'env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 /bin/sh "$@"\n'
    )
    shell.chmod(0o755)
    # The connection writes files outside of that shell, so both must find this directory.
    host.run(f"mkdir {temporary}")
    temporary.symlink_to(f"/proc/{host.pid}/root{temporary}")
    return {
        "ansible_connection": "local", "ansible_shell_executable": str(shell),
        "ansible_remote_tmp": str(temporary), "ansible_python_interpreter": "/usr/bin/python3",
    }  # fmt: skip


def play(folder, lists, *options, code=0):
    """Run the example's playbook, and return how many tasks changed something on each node."""
    variables = json.dumps({"hafw_lists": lists})
    settings = {"ANSIBLE_HOME": str(folder), "ANSIBLE_PIPELINING": "1", "LC_ALL": "C.UTF-8"}
    done = subprocess.run(
        [PLAYBOOK, "-i", "hosts.json", "site.yaml", "-e", variables, *options],
        cwd=folder, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False,
        env=os.environ | settings,
    )  # fmt: skip
    with (folder / "ansible.log").open("a") as log:
        log.write(done.stdout + done.stderr)
    assert done.returncode == code, done.stdout + done.stderr
    changed = dict(re.findall(r"(?m)^(\w+) +: ok=\d+ +changed=(\d+)", done.stdout))
    return [int(changed[name]) for name in NODES]


def test_the_role_builds_a_cluster_and_then_changes_only_what_differs(lab_alone, deb, tmp_path):
    folder = shutil.copytree(ROOT / "examples/ansible", tmp_path / "ansible")
    shutil.copy(deb, folder / "hafw.deb")
    timers = "lease: {heartbeat_ms: 100, lease_ms: 1000}\n"
    cluster = (folder / "site/cluster.yaml").read_text() + timers
    (folder / "site/cluster.yaml").write_text(cluster)
    policy = (FOLDER / "policy.yaml").read_text() + "addresses:\n  banned: {live: true}\n"
    (folder / "site/policy.yaml").write_text(policy)
    (folder / "keys").mkdir()
    for name in ("lease", "raft", "sync"):
        (folder / f"keys/{name}.key").write_bytes(os.urandom(32))

    with booted_lab(tmp_path) as site:
        gw1, gw2, wit = hosts = [site.hosts[name] for name in NODES]
        for host in hosts:
            host.prepare(QUICK_APT + NOTHING_ENABLED)
            host.boot()
        inventory = {"hafw": {"hosts": {host.name: connection(host, folder) for host in hosts}}}
        (folder / "hosts.json").write_text(json.dumps(inventory))

        assert play(folder, LISTS, "--check") == [1, 1, 1]
        assert all(play(folder, LISTS))
        site.wait_healthy()
        assert wit.run("ls /etc/hafw/wit").split() == ["lease.key", "raft.key"]
        wit.run("apt-cache show in-the-mirror")
        wit.run("test ! -e /etc/hafw/policy.yaml")
        assert gw2.run("stat -c %a /etc/hafw/policy.yaml").strip() == "600"
        listed = json.loads(gw2.run("hafwctl set list blocked --json"))
        assert [row["entry"] for row in listed] == LISTS["blocked"]
        [report] = json.loads(gw1.tried("hafwctl status --node gw2 --json").stdout)["reports"]
        assert (report["node"], report["of"]) == ("gw1", "gw2")

        (folder / "site/policy.yaml").write_text(policy + "misspelt: 1\n")
        assert play(folder, LISTS, code=2) == [0, 0, 0]
        assert gw2.run("cat /etc/hafw/policy.yaml").strip() == policy.strip()

        rule = "rules:\n  - {from: any, source: banned, action: drop, comment: by-ansible}\n"
        (folder / "site/policy.yaml").write_text(policy.replace("rules:\n", rule))
        (folder / "site/cluster.yaml").write_text(cluster.replace("2.254,", "2.254, 192.0.2.253,"))
        lists = LISTS | {"blocked": []}
        assert play(folder, lists, "--check", "--diff") == [2, 1, 0]
        assert re.search(r"(?m)^\+.*192\.0\.2\.253", (folder / "ansible.log").read_text())
        assert "192.0.2.253" not in gw1.run("cat /etc/hafw/cluster.yaml; ip address")

        daemons = [host.run(LEASED_PID) for host in hosts]
        assert play(folder, lists) == [3, 1, 0]
        gw2.run("nft list table inet hafw_policy | grep by-ansible")
        assert all("192.0.2.253" in host.run("ip address") for host in (gw1, gw2))
        assert [host.run(LEASED_PID) for host in hosts] == daemons
        assert json.loads(gw2.run("hafwctl set list blocked --json")) == []
        site.wait_healthy()

        assert play(folder, lists) == [0, 0, 0]
        assert "ansible." not in gw1.run("ls /run")
