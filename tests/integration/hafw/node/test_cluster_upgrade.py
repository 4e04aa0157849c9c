"""Test `hafwctl cluster upgrade` with the Debian package, on lab hosts that systemd has booted."""

import hashlib
import json
import os
import re
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest
from ruamel.yaml import YAML

from tests.packaging.conftest import built, deb, wheel  # noqa: F401
from tests.support.booted_lab import booted_lab
from tests.support.busy_connections import connections
from tests.support.earlier_release import build_package
from tests.support.own_lab import FOLDER
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.online,
    pytest.mark.alone,
    pytest.mark.timeout(1800),
    pytest.mark.gate("upgrade"),
]
NODES = ("gw1", "gw2", "wit")
UPGRADE_S = 600
ONLY_OWN_MIRROR = """
rm -rf /var/lib/apt/lists/*_* /var/lib/man-db/auto-update /etc/apt/sources.list.d/*
rm -f /usr/sbin/policy-rc.d /run/reboot-required
mkdir /mirror
echo 'deb [trusted=yes] copy:/mirror ./' >/etc/apt/sources.list
"""
JOURNAL_OF_ALL_BOOTS = """
mkdir /var/log/journal
systemctl add-wants sysinit.target systemd-journal-flush.service
"""
LEASED_PID = "pgrep -f 'hafw-[l]eased|cluster[.]leased'"
STRICT_HAFWCTL = 'import sys\nsys.exit(sys.argv[1] == "check")\n'


def pack(tree, file):
    subprocess.run(["dpkg-deb", "-Zzstd", "-z1", "--build", tree, file], check=True)
    shutil.rmtree(tree)
    return file


def later_hafw(package, folder, version, *, crash_after_s=0):
    """Return a copy of hafw's package that has another version, for dpkg and for `status`.

    With `crash_after_s`, its hafw-leased dies that long after each start.
    """
    tree = folder / "tree"
    subprocess.run(["dpkg-deb", "--raw-extract", package, tree], check=True)
    (metadata,) = tree.glob("usr/lib/hafw/lib/*/site-packages/hafw-*.dist-info/METADATA")
    for file in (metadata, tree / "DEBIAN/control"):
        text = re.sub(r"(?m)^Version: .*", f"Version: {version}", file.read_text(), count=1)
        file.write_text(text)
    if crash_after_s:
        script = tree / "usr/lib/hafw/bin/hafw-leased"
        alarm = f"import signal, sys\nsignal.alarm({crash_after_s})\n"
        script.write_text(script.read_text().replace("import sys\n", alarm))
    return pack(tree, folder / f"hafw-{version}.deb")


def small_package(folder, name, version, files):
    """Return a package with these executable files."""
    tree = folder / "tree"
    control = (
        f"Package: {name}\nVersion: {version}\nArchitecture: all\n"
        "Maintainer: test <test@hafw.invalid>\nDescription: test\n"
    )
    for path, text in {"DEBIAN/control": control, **files}.items():
        (tree / path).parent.mkdir(parents=True, exist_ok=True)
        (tree / path).write_text(text)
        (tree / path).chmod(0o755)
    return pack(tree, folder / f"{name}-{version}.deb")


def copy_to(host, file, directory="/root"):
    shutil.copy(file, f"/proc/{host.pid}/root{directory}")
    return f"{directory}/{file.name}"


def publish(host, files):
    """Make packages the pending updates of a host."""
    index = ""
    for file in files:
        copy_to(host, file, "/mirror")
        content = file.read_bytes()
        index += subprocess.check_output(["dpkg-deb", "--field", file], text=True)
        index += f"Filename: ./{file.name}\nSize: {len(content)}\n"
        index += f"SHA256: {hashlib.sha256(content).hexdigest()}\n\n"
    host.run(f"cat >/mirror/Packages <<'END'\n{index}END")


def document(output):
    """Return the JSON object among a command's messages."""
    return json.JSONDecoder().raw_decode(output, re.search(r"(?m)^\{", output).start())[0]


class Cluster:
    """The three booted nodes, with a power supply that starts a host again after its reboot."""

    def __init__(self, site):
        self.site = site
        self.hosts = {name: site.hosts[name] for name in NODES}
        self.boots = []
        self.broken = set()
        """The hosts that hang at the end of their shutdown, with their ports up."""
        self._mounts = {}

    def boot(self, host):
        """Boot a host, and keep its pinned gates beyond its last process, as a kernel does."""
        host.boot()
        self._mounts[host.name] = os.open(f"/proc/{host.pid}/ns/mnt", os.O_RDONLY)

    def close(self):
        for mounts in self._mounts.values():
            os.close(mounts)

    def start_again(self):
        off = [host for host in self.hosts.values() if not host.is_on]
        assert len(off) <= 1
        for host in off:
            if host.name not in self.broken:
                self.site.lab.power_off(host.name)  # The network namespace outlasts the host.
                os.close(self._mounts.pop(host.name))
                self.boot(host)
                self.boots.append(host.name)

    def roles(self):
        """Return the ACTIVE gateway and the BACKUP."""
        status = document(self.hosts["gw1"].tried("hafwctl status --json").stdout)
        (holder,) = {row["holder"] for row in status["groups"]}
        return self.hosts[holder], self.hosts["gw2" if holder == "gw1" else "gw1"]

    def upgrade(self, leader, arguments):
        """Begin an upgrade and end the command, as a lost session does. Return the result."""
        self.boots.clear()
        leader.run(": >/root/plan")  # Or the loop could read the previous upgrade's output.
        hafwctl = "env --default-signal=HUP hafwctl"  # The tests may run under nohup.
        leader.run(
            f"{hafwctl} cluster upgrade --yes {arguments} >/root/plan 2>&1 &\n"
            "while kill -0 $! && ! grep -q '^checking' /root/plan; do sleep 0.2; done\n"
            "kill -HUP $! || { cat /root/plan; false; }"
        )
        file = leader.disk / f"upper/var/lib/hafw/{leader.name}/upgrade/restart.json"

        def has_ended():
            self.start_again()
            time.sleep(0.2)
            roll = json.loads(file.read_text())
            return roll["error"] or not roll["pending"]

        wait_for(lambda: f"the upgrade ends: {file.read_text()}", has_ended, UPGRADE_S)
        shown = leader.tried("cat /root/plan; hafwctl cluster upgrade --json")
        print(shown.stdout)  # noqa: T201
        result = document(shown.stdout)
        assert shown.returncode == int("error" in result)
        return result

    def each(self, script):
        with ThreadPoolExecutor() as pool:
            return list(pool.map(lambda host: host.run(script).strip(), self.hosts.values()))

    def versions(self):
        """Return the version that each node's hafwd runs."""
        status = document(self.hosts["gw1"].tried("hafwctl status --json").stdout)
        return {row["of"]: row["release"] for row in status["reports"]}


def states(gateway):
    rows = json.loads(gateway.run("hafwctl cluster members --json"))
    return {row["member"]: row["state"] for row in rows}


def agree_on_the_witness(cluster, package):
    gw1, _, wit = cluster.hosts.values()
    refused = wit.tried("hafwctl cluster upgrade --reboot --yes")
    assert refused.returncode == 1
    assert "run this on a gateway" in refused.stdout
    plan = document(gw1.run(f"hafwctl cluster upgrade {copy_to(gw1, package)} --dry-run --json"))
    assert sorted(plan["nodes"]) == ["gw1", "gw2"]
    wit.run("test ! -e /var/lib/hafw/wit/upgrade")
    wit.run(re.search(r"hafwctl cluster allow-upgrades \w+", plan["remaining"]["wit"])[0])


def stop_for_a_refused_configuration(cluster, folder):
    files = {
        "usr/lib/hafw/bin/python3": '#!/bin/sh\nexec /usr/bin/python3 "$@"\n',
        "usr/lib/hafw/bin/hafwctl": STRICT_HAFWCTL,
    }
    active, _ = cluster.roles()
    before = cluster.each("dpkg-query -W hafw; systemctl show -p MainPID hafwd")
    package = small_package(folder, "hafw", "90", files)
    result = cluster.upgrade(active, copy_to(active, package))
    assert "hafw 90 refuses the configuration" in result["error"]
    assert cluster.each("dpkg-query -W hafw; systemctl show -p MainPID hafwd") == before
    assert set(states(active).values()) == {"online"}


def upgrade_and_reboot(cluster, package):
    active, backup = cluster.roles()
    # The leader reboots first, and so must take the upgrade up again.
    result = cluster.upgrade(backup, f"{copy_to(backup, package)} --reboot --trial 2")
    assert "error" not in result
    assert result["rebooted"] == cluster.boots == [backup.name, active.name, "wit"]
    cluster.site.wait_healthy()
    assert cluster.versions() == dict.fromkeys(NODES, "91")
    for job in cluster.each("cat /var/lib/hafw/*/upgrade/job.json"):
        assert json.loads(job)["version"] == "91"
    assert cluster.each("find /var/lib/hafw -name '*.deb'") == [""] * 3


def stop_for_a_package_that_does_not_install(cluster, folder):
    package = small_package(folder, "sample", "1", {"DEBIAN/postinst": "#!/bin/sh\nexit 1\n"})
    active, backup = cluster.roles()
    daemons = cluster.each(LEASED_PID)
    result = cluster.upgrade(active, f"{copy_to(active, package)} --reboot")
    assert f"the installation on {backup.name} has failed" in result["error"]
    assert (result["restarted"], cluster.boots) == ([], [])
    assert cluster.each(LEASED_PID) == daemons
    assert states(active) == {active.name: "online", backup.name: "draining", "wit": "online"}
    for host in (active, cluster.hosts["wit"]):
        host.run("! dpkg-query -W sample")
    backup.wait("hafwctl status --json | grep upgrade_stopped")
    result = cluster.upgrade(active, "--reboot")
    assert "dpkg has not finished installing sample" in result["error"]
    # apt alone would run the old script again, because the version is the same.
    script = "#!/bin/sh\ntouch /root/second-script\nexit 1\n"
    package = small_package(folder, "sample", "1", {"DEBIAN/postinst": script})
    result = cluster.upgrade(active, copy_to(active, package))
    assert f"the installation on {backup.name} has failed" in result["error"]
    backup.run("test -e /root/second-script")


def repair_with_the_pending_updates(cluster, folder, package):
    """Only the BACKUP has the broken package, whose update brings a kernel."""
    kernel = small_package(folder, "sample", "2", {"boot/vmlinuz-99": ""})
    active, backup = cluster.roles()
    for host in cluster.hosts.values():
        publish(host, [kernel, package])
    daemons = active.run(LEASED_PID)
    result = cluster.upgrade(active, "--system --trial 2")
    assert "error" not in result
    assert result["restarted"] == [backup.name, active.name, "wit"]
    assert result["rebooted"] == cluster.boots == [backup.name]
    assert active.run(LEASED_PID) != daemons
    cluster.site.wait_healthy()
    assert cluster.versions() == dict.fromkeys(NODES, "92")


def stop_for_a_gateway_that_does_not_come_back(cluster):
    active, backup = cluster.roles()
    daemons = active.run(LEASED_PID)
    cluster.broken.add(backup.name)
    result = cluster.upgrade(active, "--reboot --wait 30")
    assert f"{backup.name} has not come back" in result["error"]
    assert (result["restarted"], cluster.boots, backup.is_on) == ([], [], False)
    assert active.run(LEASED_PID) == daemons
    assert states(active)[active.name] == "online"
    # The cluster would not survive the loss of another node now.
    for name in (active.name, "wit"):
        refused = active.tried(f"hafwctl cluster upgrade --reboot --yes --only {name}")
        assert refused.returncode == 1
        assert "no node was changed" in refused.stdout


@contextmanager
def running_cluster(folder, package):
    """Yield a healthy cluster of this package, with one idle connection."""
    timers = "lease: {heartbeat_ms: 100, lease_ms: 1000}\n"
    files = {
        "/etc/hafw/cluster.yaml": (FOLDER / "cluster.yaml").read_text() + timers,
        "/etc/hafw/policy.yaml": (FOLDER / "policy.yaml").read_text().partition("helpers:")[0],
    }
    with booted_lab(folder) as site, closing(Cluster(site)) as cluster:
        site.install(f"{ONLY_OWN_MIRROR}dpkg -i {package}\n", files, "")
        for host in cluster.hosts.values():
            host.prepare(JOURNAL_OF_ALL_BOOTS)
            cluster.boot(host)
        site.wait_healthy()
        assert site.connect("idle", "client", "server", "198.51.100.10") == "198.51.100.254"
        yield cluster


def test_one_command_upgrades_and_reboots_all_nodes_and_stops_safely(lab_alone, deb, tmp_path):  # noqa: F811
    first, second = (later_hafw(deb, tmp_path, version) for version in ("91", "92"))
    with running_cluster(tmp_path, deb) as cluster:
        site = cluster.site
        with connections():
            agree_on_the_witness(cluster, first)
            stop_for_a_refused_configuration(cluster, tmp_path)
            upgrade_and_reboot(cluster, first)
            for gateway in cluster.roles():
                assert gateway.run("cat /proc/sys/net/netfilter/nf_conntrack_tcp_loose") == "0\n"
            site.speak(5)
            stop_for_a_package_that_does_not_install(cluster, tmp_path)
            repair_with_the_pending_updates(cluster, tmp_path, second)
            stop_for_a_gateway_that_does_not_come_back(cluster)
            site.speak(5)


# ---- the trial, and the ways back ---------------------------------------------------------------

GATEWAYS = "--only gw1 --only gw2"
HOLD_APT_LOCKS = """
import fcntl, os, time
for name in ("/var/lib/apt/lists/lock", "/var/cache/apt/archives/lock"):
    fcntl.lockf(os.open(name, os.O_RDWR | os.O_CREAT), fcntl.LOCK_EX)
time.sleep(15)
"""


def go_back(cluster, leader, error, old_package):
    """Run the command that an error names, with the old package under the name that it shows."""
    command = re.search(r"To go back: hafwctl cluster upgrade (OLD-\S+)(.*)", error)
    leader.run(f"cp {copy_to(leader, old_package)} /{command[1]}")
    result = cluster.upgrade(leader, f"/{command[1]}{command[2]}")
    assert "error" not in result
    cluster.site.wait_healthy()


def test_a_crashing_release_never_reaches_the_second_gateway(lab_alone, deb, tmp_path):  # noqa: F811
    crashing = later_hafw(deb, tmp_path, "91", crash_after_s=15)
    with running_cluster(tmp_path, deb) as cluster:
        before = cluster.versions()
        active, backup = cluster.roles()
        untouched = f"dpkg-query -W hafw; {LEASED_PID}"
        old = active.run(untouched)

        error = cluster.upgrade(active, f"{copy_to(active, crashing)} {GATEWAYS}")["error"]
        assert "trial" in error
        assert backup.run("dpkg-query -W hafw") == "hafw\t91\n"
        assert active.run(untouched) == old
        assert cluster.roles() == (active, backup)
        assert states(active) == {active.name: "online", backup.name: "draining", "wit": "online"}

        go_back(cluster, active, error, deb)
        assert cluster.versions() == before
        assert active.run(untouched) == old
        cluster.site.speak(5)


def go_back_after_a_power_cut_in_dpkg(cluster, folder):
    active, backup = cluster.roles()
    old = small_package(folder, "sample", "1", {})
    backup.run(f"dpkg --install {copy_to(backup, old)}")
    script = "#!/bin/sh\ntouch /root/unpacking\nsleep infinity\n"
    new = small_package(folder, "sample", "2", {"DEBIAN/preinst": script})

    def cut_the_power():
        wait_for("dpkg unpacks", (backup.disk / "upper/root/unpacking").exists, UPGRADE_S)
        backup.off()

    with ThreadPoolExecutor() as pool:
        pool.submit(cut_the_power)
        error = cluster.upgrade(active, f"{copy_to(active, new)} {GATEWAYS}")["error"]
    assert cluster.boots == [backup.name]
    assert "half-installed" in backup.run("dpkg-query --status sample")
    go_back(cluster, active, error, old)
    assert backup.run("dpkg-query -W -f '${Version} ${db:Status-Status}' sample") == "1 installed"


def name_old_libraries_and_restart_only_what_is_new(cluster, folder):
    active, backup = cluster.roles()
    backup.run(
        "cp /bin/sleep /usr/bin/sample; systemd-run --unit=sample /usr/bin/sample infinity\n"
        f"systemd-run python3 -c '{HOLD_APT_LOCKS}'"
    )
    update = small_package(folder, "sample", "3", {"usr/bin/sample": ""})
    for host in (active, backup):
        publish(host, [update])
    result = cluster.upgrade(active, f"--system --trial 0 {GATEWAYS}")
    assert "error" not in result
    assert result["restarted"] == [backup.name]
    assert result["outdated"] == {backup.name: ["sample.service"]}


def test_an_upgrade_copes_with_an_interrupted_dpkg_and_with_locks(lab_alone, deb, tmp_path):  # noqa: F811
    with running_cluster(tmp_path, deb) as cluster, connections():
        go_back_after_a_power_cut_in_dpkg(cluster, tmp_path)
        name_old_libraries_and_restart_only_what_is_new(cluster, tmp_path)


# ---- from the previous release ------------------------------------------------------------------

LINE_POLICY = """\
zones: {lan: [lan], wan: [cable]}
rules:
  - {from: lan, to: any, action: accept}
nat:
  masquerade: [{from: lan, to: wan}]
"""
SAMPLE_UNIT = """\
[Service]
ExecStart=/bin/sleep infinity
ExecReload=/bin/cp /etc/sample.conf /run/sample.loaded
[Install]
WantedBy=multi-user.target
"""


def cluster_with_provider_and_service():
    """Return the lab's cluster.yaml with a line of one fixed address in place of the WAN's VIP."""
    cluster = YAML(typ="safe").load(FOLDER / "cluster.yaml")
    for name in ("gw1", "gw2"):
        del cluster["nodes"][name]["segments"]["wan"]["addresses"]
    del cluster["groups"]["main"]["vips"]["wan"]
    line = {"segment": "wan", "address": "198.51.100.254/24", "router": "198.51.100.10"}
    cluster["providers"] = {"cable": line}
    cluster["services"] = {"sample": {"unit": "sample", "files": ["/etc/sample.conf"]}}
    cluster["lease"] = {"heartbeat_ms": 100, "lease_ms": 1000, "alone_after_s": 1}
    return json.dumps(cluster, indent=1)


def make_and_end_a_pledge(cluster):
    """Stop the witness until the BACKUP has pledged its vote, and return the pledge's term."""
    active, _ = cluster.roles()
    cluster.hosts["wit"].run("systemctl stop hafwd")
    active.wait("hafwctl status --json | grep sole_voter", 90)
    voters = active.run(f"head -n1 /var/lib/hafw/{active.name}/voters")
    cluster.hosts["wit"].run("systemctl start hafwd")
    cluster.site.wait_healthy()
    return json.loads(voters)["pledge"]["term"]


def revisions(gateway):
    return json.loads(gateway.run("hafwctl config history --json"))


def change_the_service(cluster, text):
    gw1, gw2, _ = cluster.hosts.values()
    gw1.run(f"echo {text} >/etc/sample.conf; hafwctl config apply --yes")
    assert gw2.run("cat /run/sample.loaded") == f"{text}\n"


def test_the_previous_release_upgrades_itself_without_losing_a_connection(
    lab_alone,
    deb,  # noqa: F811
    tmp_path,
):
    """The command refuses while a vote is pledged, so the pledge ends before it, and is stored."""
    previous = build_package(tmp_path / "previous")
    files = {
        "/etc/hafw/cluster.yaml": cluster_with_provider_and_service(),
        "/etc/hafw/policy.yaml": LINE_POLICY,
        "/etc/systemd/system/sample.service": SAMPLE_UNIT,
        "/etc/sample.conf": "first\n",
    }
    with booted_lab(tmp_path) as site, closing(Cluster(site)) as cluster:
        install = f"{ONLY_OWN_MIRROR}dpkg -i {previous}\n"
        site.install(install, files, "systemctl enable sample\n")
        for name in site.lab.gateways:
            site.lab.spawn(name, ["ip", "address", "flush", "dev", "wan0"]).wait()
        for host in cluster.hosts.values():
            host.prepare(JOURNAL_OF_ALL_BOOTS)
            cluster.boot(host)
        gw1 = cluster.hosts["gw1"]
        gw1.wait("hafwctl config apply", 90)
        site.wait_healthy()
        assert cluster.versions() == dict.fromkeys(NODES, "0.12.0")
        assert site.connect("idle", "client", "server", "198.51.100.10") == "198.51.100.254"
        with connections(versions=[4]):
            change_the_service(cluster, "second")
            term = make_and_end_a_pledge(cluster)
            history = revisions(gw1)
            agree_on_the_witness(cluster, deb)

            active, backup = cluster.roles()
            result = cluster.upgrade(active, copy_to(active, deb))
            assert "error" not in result
            assert result["restarted"] == [backup.name, active.name, "wit"]
            site.wait_healthy()
            site.speak(5)
            [version] = set(cluster.versions().values())
            assert version != "0.12.0"

            for old, new in zip(history, revisions(gw1), strict=True):
                assert old.items() <= new.items()
            change_the_service(cluster, "third")
            assert make_and_end_a_pledge(cluster) > term
            site.speak(5)

            # The leader goes back first, so the previous release must finish the upgrade.
            _, backup = cluster.roles()
            result = cluster.upgrade(backup, f"{copy_to(backup, previous)} --allow-downgrades")
            assert "error" not in result
            site.wait_healthy()
            assert cluster.versions() == dict.fromkeys(NODES, "0.12.0")
            site.speak(5)
