"""Install dist/release on fresh Debian systems as the manual says. Run with `make platform-test`.

The systems are booted by their own systemd, on this machine's kernel.
"""

import os
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from tempfile import TemporaryDirectory

import pytest

from tests.platforms.systems import RELEASE, commands, fresh_system, inside, section
from tests.platforms.test_from_source import TIMERS
from tests.support.booted_lab import NOTHING_ENABLED, booted_lab
from tests.support.own_lab import FOLDER
from tests.support.paths import ROOT

pytestmark = [pytest.mark.long, pytest.mark.online, pytest.mark.timeout(3600)]
JOIN = "echo TOKEN | hafwctl setup join"
SIGN = "import pathlib, release, sys; release.sign_release(pathlib.Path(sys.argv[1]), 'owner')"
NESTED_DOCKER = """{
  "bridge": "none", "iptables": false, "ip6tables": false, "storage-driver": "vfs",
  "log-driver": "journald", "exec-opts": ["native.cgroupdriver=cgroupfs"]
}"""
PRINT_MAPS = (
    "/usr/lib/hafw/bin/python3 -W error -c "
    "'import pathlib, zmq, hafw.tools.setup.tls; "
    'print(pathlib.Path("/proc/self/maps").read_text())\''
)


@pytest.fixture(scope="module")
def signed(tmp_path_factory):
    """Return a copy of the release, signed with a new key."""
    copy = shutil.copytree(RELEASE, tmp_path_factory.mktemp("signed") / "release")
    with TemporaryDirectory() as home:
        script = f"""
          trap 'gpgconf --kill all' EXIT
          gpg --batch --passphrase '' --quick-generate-key owner ed25519
          {sys.executable} -c "{SIGN}" {copy}
          gpg --verify SHA256SUMS.asc SHA256SUMS
          sha256sum --check SHA256SUMS"""
        settings = {"GNUPGHOME": home, "PYTHONPATH": str(ROOT / "debian")}
        subprocess.run(["sh", "-ec", script], cwd=copy, env=os.environ | settings, check=True)
    return copy


def install_from_repository(suite, release):
    script = commands(section("operating/platforms.md", "Install from the repository"))
    script = "cp -r apt /srv\n" + script.replace("trixie", suite)
    return fresh_system(f"{suite}-package", "systemd", script, release)


@pytest.fixture(scope="module")
def with_package(signed):
    return install_from_repository("trixie", signed)


@pytest.fixture(scope="module")
def with_wheel():
    text = section("operating/platforms.md", "Without the package")
    packages = re.search(r"`(conntrack .+?)`", text)[1]
    script = "rm /usr/bin/apt* /usr/bin/dpkg*\n" + commands(text)
    return fresh_system("trixie-wheel", f"systemd python3-venv procps {packages}", script)


@pytest.fixture(scope="module")
def with_docker():
    script = f"mkdir -p /etc/docker; echo '{NESTED_DOCKER}' >/etc/docker/daemon.json"
    return fresh_system("trixie-docker", "systemd docker.io docker-cli qemu-user", script)


def set_up(site, gateway_system, witness_system, witness_join):
    """Boot the nodes, and run `hafwctl setup` with the lab's files and a long lease."""
    for name in site.lab.config.nodes:
        host = site.hosts[name]
        host.use_system(witness_system if name == "wit" else gateway_system)
        host.prepare(NOTHING_ENABLED.replace("/etc/systemd/system/*", "/etc/systemd/system/*/"))
    first = site.hosts["gw1"]
    files = {name: (FOLDER / name).read_text() for name in ("cluster.yaml", "policy.yaml")}
    files["cluster.yaml"] += "lease: {heartbeat_ms: 100, lease_ms: 1000}\n"
    first.write({f"/etc/hafw/{name}": text for name, text in files.items()})
    for name in site.lab.config.nodes:
        site.hosts[name].boot()

    with ThreadPoolExecutor() as pool:
        running = [pool.submit(first.run, "hafwctl setup --yes >/run/tokens")]
        first.wait("test $(grep -c join /run/tokens) = 2")
        tokens = re.findall(r"setup join (\S+)", first.run("cat /run/tokens"))
        for name, script, token in zip(("gw2", "wit"), (JOIN, witness_join), tokens, strict=True):
            running.append(pool.submit(site.hosts[name].run, re.sub(r"\bTOKEN", token, script)))
        for command in reversed(running):
            command.result()
    site.wait_healthy()
    first.run("hafwctl group move main gw1 --yes --wait 30")


def require_surviving_a_power_cut(site):
    """Cut the ACTIVE node's power under NAT connections. As a control, delete their state."""
    assert site.connect("IPv4", "client", "server", "198.51.100.10") == "198.51.100.254"
    site.connect("IPv6", "client", "server", "2001:db8:2::10")
    site.speak(10)
    site.backup.run("grep -x 0 /proc/sys/net/netfilter/nf_conntrack_tcp_loose")
    for client in ("192.0.2.", "2001:db8:1:"):
        site.backup.wait(f"conntrack -L -p tcp | grep 'ESTABLISHED src={client}'")
    site.wait_healthy()
    site.power_cut()
    site.speak(30)
    site.power_on()
    site.speak(10)
    site.active.run("conntrack -D -d 198.51.100.10")
    with pytest.raises(AssertionError, match="IPv4"):
        site.speak(2)


@pytest.mark.gate("install")
def test_a_cluster_from_the_repository_survives_a_power_cut(lab_alone, with_package, tmp_path):
    with booted_lab(tmp_path) as site:
        set_up(site, with_package, with_package, JOIN)
        require_surviving_a_power_cut(site)


@pytest.mark.gate("install")
def test_the_package_uses_the_libraries_of_debian_13(with_package):
    script = f"""
      {PRINT_MAPS} >/tmp/maps
      for library in libcrypto libsodium libzmq; do
        grep -q " /usr/lib/[^/]*-linux-gnu/$library" /tmp/maps
        test -z "$(find /usr/lib/hafw -name "$library*.so*")"
      done
      grep -q ' /usr/lib/python3/dist-packages/cryptography/' /tmp/maps"""
    inside(with_package.name, script, "--source", RELEASE)


def test_the_package_for_debian_12_installs_from_the_same_repository(signed):
    root = install_from_repository("bookworm", signed)
    script = f"dpkg-query -W hafw | grep +deb12; hafwctl --version; {PRINT_MAPS} >/dev/null"
    inside(root.name, script, "--source", RELEASE)


@pytest.mark.gate("install")
def test_the_package_runs_a_drill(with_package):
    script = f"cd /tmp; hafwctl drill run {TIMERS} power-cut"
    inside(with_package.name, script, "--offline", "--source", RELEASE)


def test_the_wheel_runs_a_drill(with_wheel):
    script = f"""
      cd /tmp
      /opt/hafw/bin/python -c 'import sync.native._codec'
      hafwctl drill run {TIMERS} power-cut"""
    inside(with_wheel.name, script, "--offline", "--source", RELEASE)


def test_wheels_and_a_container_survive_a_power_cut(lab_alone, with_wheel, with_docker, tmp_path):
    start = commands(section("operating/witness-container.md", "In a container"))
    prepare = "touch /etc/resolv.conf; systemctl enable --now docker; cd /hafw\n"
    with booted_lab(tmp_path) as site:
        witness = site.hosts["wit"]
        set_up(site, with_wheel, with_docker, prepare + start)
        witness.wait("docker exec hafw hafwctl status", 90)
        assert witness.run("docker exec hafw id -u") == "65520\n"
        refused = witness.tried("docker run --rm --network none hafw-witness")
        assert refused.returncode == 1
        assert "HAFW_TOKEN" in refused.stdout

        again = start.splitlines()[-1].replace("-e HAFW_TOKEN=TOKEN", "")
        witness.run(f"docker stop hafw; test $(docker wait hafw) = 0; docker rm hafw; {again}")
        witness.wait("docker exec hafw hafwctl status", 90)
        witness.off()
        witness.boot()
        witness.wait("docker exec hafw hafwctl status", 90)
        require_surviving_a_power_cut(site)


def test_a_witness_runs_as_an_ordinary_user(lab_alone, with_wheel, tmp_path):
    start = commands(section("operating/witness-container.md", "As an ordinary user"))
    with booted_lab(tmp_path) as site:
        witness = site.hosts["wit"]
        set_up(site, with_wheel, with_wheel, start.replace("runuser", "echo TOKEN | runuser"))
        witness.off()
        witness.boot()
        witness.wait("runuser -u witness -- hafwctl status", 90)
        for daemon in ("hafwd", "leased", "raftd"):
            process = f"/proc/$(cat /run/hafw/wit/{daemon}.pid)/status"
            witness.run(f'grep "^Uid:.$(id -u witness)" {process}')
            witness.run(f"grep -x 'CapPrm:.0*' {process}")
        require_surviving_a_power_cut(site)


def test_the_daemons_of_the_arm64_image_load_in_an_emulator(with_docker):
    script = """
      root=$(mktemp -d)
      tar -xOf hafw-witness-*-arm64.tar.gz layer.tar | tar -xC $root
      cp /usr/bin/qemu-aarch64 $root
      chroot $root /qemu-aarch64 /usr/bin/python3 -c 'if True:
        import cluster.leased.daemon, cluster.raft.daemon, hafw.node.node, hafw.tools.setup.tls
        import platform
        assert platform.machine() == "aarch64"'
      rm -r $root"""
    inside(with_docker.name, script, "--source", RELEASE)
