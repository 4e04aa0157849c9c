"""Test the contents of the Debian package, and its installation, upgrade, removal and purge.

The package is installed on a copy of this machine that runs no systemd, like a container.
"""

import os
import re
import runpy
import subprocess
from itertools import pairwise

import pytest

from tests.packaging.building import ROOT, run
from tests.support.mock_ec2 import ENIS, INSIDE, MockEc2, dummy_credentials
from tests.support.waiting import wait_for

pytestmark = pytest.mark.online
SCRIPTS = ("hafwctl", "hafwd", "hafw-leased", "hafw-syncd", "hafw-raftd")
CLUSTER = """\
name: office
nodes:
  gw1:
    id: 1
    segments:
      lan: {device: lan0, addresses: [192.0.2.1/24]}
      wan: {device: wan0, addresses: [198.51.100.11/24]}
    links:
      sync0: {device: sync0, address: 10.99.0.1/24}
groups:
  main:
    index: 1
    vrid: 51
    order: [gw1]
    vips:
      lan: [192.0.2.254]
"""
POLICY = "zones: {lan: [lan], wan: [wan]}\nrules:\n  - {from: lan, to: wan, action: accept}\n"


@pytest.fixture(scope="module")
def unpacked(deb, tmp_path_factory):
    folder = tmp_path_factory.mktemp("unpacked")
    assert run("dpkg-deb", "-x", deb, folder).returncode == 0
    return folder


def field(deb, name):
    return run("dpkg-deb", "--field", deb, name).stdout.strip()


def test_it_depends_on_netbase_and_does_not_block_a_newer_default_python(deb):
    """apt removes a package that blocks a release upgrade, and removing hafw removes all
    filtering.
    """
    depends = field(deb, "Depends").split(", ")
    assert {"libbpf1", "libstdc++6", "netbase"} <= set(depends)
    assert [one for one in depends if re.fullmatch(r"python3\.\d+", one)]
    assert not [one for one in depends if re.search(r"\((<|=)", one)]


def test_debian_testing_sorts_between_two_releases(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "debian")
    release = runpy.run_path(str(ROOT / "debian/build.py"))["release"]
    systems = ({"VERSION_ID": "13"}, {"VERSION_CODENAME": "forky"}, {"VERSION_ID": "14"})
    for older, newer in pairwise(f"1{release({'ID': 'debian'} | one)}" for one in systems):
        assert run("dpkg", "--compare-versions", older, "lt", newer).returncode == 0


def test_the_copyright_file_names_everything_that_is_bundled(deb, unpacked):
    text = (unpacked / "usr/share/doc/hafw/copyright").read_text()
    (packages,) = unpacked.glob("usr/lib/hafw/lib/*/site-packages")
    libraries = {file.name.partition("-")[0] for file in packages.glob("*.libs/*")}
    assert ("libzmq" in libraries) != ("libzmq5" in field(deb, "Depends"))
    for name in (*libraries, "OpenSSL", "libffi"):
        assert f"\n{name}, " in text
    assert "contains pyo3 " in text


def test_it_runs_from_the_folder_it_is_unpacked_into(unpacked, tmp_path):
    python = unpacked / "usr/lib/hafw/bin/python3"
    for script in SCRIPTS:
        assert (unpacked / "usr/sbin" / script).exists()
        done = run(python, unpacked / "usr/sbin" / script, "--help", cwd=tmp_path)
        assert "usage" in done.stdout.lower(), done.stderr
    code = (
        "import hafw, sync.native.loader as loader;"
        "print(bool(loader.load()[0]), hafw.__cached__, hafw.__file__)"
    )
    codec, cached, file = run(python, "-c", code, cwd=tmp_path).stdout.split()
    assert codec == "True"
    assert file.startswith(str(unpacked))
    assert os.path.exists(cached)
    for module in ("hafw.classifier.queue", "hafw.node.web.server.daemon"):
        assert run(python, "-c", f"import {module}", cwd=tmp_path).stderr == ""


def test_its_pruned_botocore_reads_a_route_table(unpacked, tmp_path):
    code = """if True:
        import sys
        from hafw.features.aws.ec2 import Ec2
        from hafw.features.aws.model import AwsPlan, Describe, VpcRoute
        route = VpcRoute(sys.argv[2], "::/0", "eth0")
        plan = AwsPlan("main", 1, "eu-central-1", sys.argv[1], 30, False, {}, [route], [])
        print(Ec2(plan, int, str).call(Describe.ROUTES).pointers[route].to)
    """
    ec2 = MockEc2(dict.fromkeys(ENIS, ""))
    with dummy_credentials(), ec2.listening("gw1") as url:
        command = [unpacked / "usr/lib/hafw/bin/python3", "-I", "-c", code, url, INSIDE]
        printed = subprocess.check_output(command, cwd=tmp_path, text=True)
    assert printed.strip() == ec2.state[INSIDE, "::/0"]


def test_its_bytecode_is_believed(unpacked, tmp_path):
    """Otherwise every start would recompile all modules."""
    python = unpacked / "usr/lib/hafw/bin/python3"
    said = run(python, "-v", "-c", "import hafw.node.node", cwd=tmp_path).stderr
    assert re.search(rf"# {unpacked}\S+/hafw/node/\S+\.pyc matches", said)
    assert not re.search(rf"# wrote '?{unpacked}", said)


def test_the_man_pages_have_all_commands_and_no_mistake(unpacked):
    page = unpacked / "usr/share/man/man8/hafwctl.8.gz"
    done = run("man", "--warnings", "-E", "UTF-8", "-l", "-Tutf8", page)
    assert done.stderr == ""
    for command in ("hafwctl group move", "hafwctl key rotate"):
        assert command in done.stdout


def test_the_emergency_page_is_a_man_page(unpacked):
    done = run("man", "--warnings", "-M", unpacked / "usr/share/man", "-Tutf8", "hafw-emergency")
    assert done.stderr == ""
    assert "gw2# hafwctl node run-alone" in done.stdout


def completed(unpacked, line):
    """Return the completions that bash offers for TAB at the end of `line`."""
    script = unpacked / "usr/share/bash-completion/completions/hafwctl"
    code = f"""
      source {script}
      compopt() {{ echo "<$*>"; }}
      COMP_WORDS=({line.replace("=", " = ")}{' ""' if line.endswith(" ") else ""})
      COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))
      _hafwctl
      echo "${{COMPREPLY[@]}}"
    """
    done = run("bash", "--norc", "-c", code)
    assert done.stderr == ""
    return done.stdout.split()


@pytest.mark.parametrize(
    ("line", "offered"),
    [
        ("hafwctl gr", ["group"]),
        ("hafwctl group pre", ["preempt"]),
        ("hafwctl group move --y", ["--yes"]),
        ("hafwctl status --format ", ["pretty", "tsv", "json"]),
        ("hafwctl status --format=j", ["json"]),
        ("hafwctl group preempt main o", ["on", "off"]),
        ("hafwctl check ", ["<-o", "default>"]),
        ("hafwctl check --cl", ["--cluster"]),
    ],
)
def test_bash_completes(unpacked, line, offered):
    assert completed(unpacked, line) == offered


def test_what_it_does_to_a_machine(deb, machine):
    machine.sh("""
      mkdir -p /etc/systemd/system/multi-user.target.wants
      for unit in docker keepalived nftables; do
        ln -sf /nowhere /etc/systemd/system/multi-user.target.wants/$unit.service
      done
      touch /etc/systemd/system/hafwd.service""")
    install = ("dpkg", "--force-unsafe-io", "--no-triggers", "-i", deb)
    said = machine.run(*install)
    for word in ("Docker", "keepalived", "nftables.service", "hides the package's"):
        assert word in said.partition("next: ")[0]
    assert "next: hafwctl setup" in said
    assert "from-keepalived.md" in said
    assert "firewalld" not in said
    upstream = field(deb, "Version").rpartition("+")[0].replace("~dev", ".dev")
    assert machine.run("hafwctl", "--version") == f"hafwctl {upstream}\n"
    machine.run("getent", "passwd", "hafw")
    machine.sh("test ! -e /run/hafw")

    # Configure the machine as a gateway.
    for name, text in (("cluster.yaml", CLUSTER), ("policy.yaml", POLICY)):
        machine.sh(f"cat > /etc/hafw/{name} <<'END'\n{text}END")
    machine.sh("""
      for device in lan0 wan0 sync0; do
        ip link add $device type veth peer name far-$device
        ip link set $device up
        ip link set far-$device up
      done
      ip addr add 192.0.2.1/24 dev lan0
      ip addr add 198.51.100.11/24 dev wan0
      ip addr add 10.99.0.1/24 dev sync0
      hafwctl key init --node gw1""")
    hafwd = machine.start("hafwd", "--node", "gw1", "--config", "/etc/hafw/cluster.yaml")
    forwarding = ("cat", "/proc/sys/net/ipv4/ip_forward")
    wait_for("the gateway forwards", lambda: machine.run(*forwarding) == "1\n", 30)
    pid = "cat /run/hafw/gw1/leased.pid"
    wait_for("leased runs", lambda: machine.sh(f"{pid} || true").strip().isdecimal(), 30)

    # An upgrade leaves the traffic alone.
    leased = machine.sh(pid)
    machine.run(*install)
    assert hafwd.poll() is None
    assert machine.sh(pid) == leased
    assert machine.run(*forwarding) == "1\n"

    enabled = "/etc/systemd/system/multi-user.target.wants/hafwd.service"
    machine.sh(f"""
      rm /etc/systemd/system/hafwd.service
      ln -s /usr/lib/systemd/system/hafwd.service {enabled}
      mkdir -p /run/systemd/system /usr/local/fake
      printf '#!/bin/sh\\necho "$@" >>/tmp/systemctl\\n' >/usr/local/fake/systemctl
      chmod +x /usr/local/fake/systemctl""")
    assert "only ssh_from" in machine.sh("PATH=/usr/local/fake:$PATH dpkg --no-triggers -r hafw")
    machine.sh(f"rm -r /run/systemd; test -L {enabled}; ! grep disable /tmp/systemctl")
    assert hafwd.wait(timeout=30) == 0
    hafwd.stdout.close()
    assert machine.run(*forwarding) == "0\n"
    assert machine.run("nft", "list", "tables") == "table inet hafw_removed\n"
    assert "hv51" not in machine.run("ip", "link")
    assert machine.sh("ps -e | grep hafw || true") == ""
    machine.sh(
        "test -e /etc/hafw/gw1/lease.key && test -d /var/lib/hafw/gw1 && test ! -e /usr/lib/hafw"
    )

    said = machine.run("dpkg", "--no-triggers", "-P", "hafw")
    assert "/etc/hafw, with the keys" in said
    assert machine.run("nft", "list", "tables") == ""
    machine.sh("test ! -e /etc/hafw && test ! -e /var/lib/hafw && test ! -e /etc/default/hafw")
    machine.sh(f"test ! -L {enabled}")
