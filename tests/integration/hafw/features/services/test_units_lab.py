"""Test shutdowns, crashes and the removal of services, with Debian's programs under systemd.

The tests share one cluster. The client has a laptop, which learns its router from radvd.
"""

import json
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from hafw.features.services.unit_state import STABLE_S
from tests.support.booted_lab import HAFW_OF_THIS_TREE, booted_lab, from_the_page
from tests.support.booted_office import write_file
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timeout(1800), pytest.mark.gate("setup")]
SHUTDOWNS = 20
ROUTER = "via fe80::200:5eff:fe00:101 "
CLUSTER = "/etc/hafw/cluster.yaml"
RADVD = "/etc/radvd.conf"
KEA = "/etc/kea/kea-dhcp4.conf"
HAPROXY = "/etc/haproxy/haproxy.cfg"
PACKAGES = f"""
cd {sys.prefix}/programs
for package in $(ls | grep -E '^(radvd|kea|haproxy|lib(log4c|maria|lua|opentr)|(lib)?systemd)'); do
  dpkg-deb --fsys-tarfile $package | tar -xC / --keep-directory-symlink
done
useradd --system --badname _kea
mkdir -p /var/lib/haproxy/dev
"""
LAPTOP = """
ip netns add laptop
ip link add eth0 link lan0 netns laptop type macvlan mode bridge
ip -n laptop link set eth0 up
"""
OBSERVER = """\
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/true
ExecStop=/bin/sh -c 'flock -ns /run/hafw/%H/leased.lock echo after || echo before'
StandardOutput=append:/root/stops
"""
"""A unit for all gateways that records whether it stopped before or after the handover."""
SERVICES = {"radvd": {"unit": "radvd", "files": [RADVD]}, "observer": {"unit": "observer"}}


@pytest.fixture(scope="module")
def site(lab_alone, tmp_path_factory):
    more = {
        "lease": {"heartbeat_ms": 200, "lease_ms": 2000},
        "damping": {"losses": 0},
        "services": SERVICES,
    }
    files, _ = from_the_page("radvd", more=more)
    files["/etc/systemd/system/observer.service"] = OBSERVER
    with booted_lab(tmp_path_factory.mktemp("units")) as made:
        # The boot guard plays no part here, and would cost CPU time at each boot.
        typed = "systemctl -q enable radvd\nsystemctl -q mask hafw-boot\n"
        made.install(PACKAGES + HAFW_OF_THIS_TREE, files, typed)
        after_hafwd = "[Unit]\nAfter=hafwd.service\n"
        made.hosts["gw2"].write({"/etc/systemd/system/observer.service.d/own.conf": after_hafwd})
        made.hosts["client"].boot()
        made.boot()
        made.hosts["client"].run(LAPTOP)
        yield made


def default_routes(site):
    return site.hosts["client"].run("ip -n laptop -6 route show default")


@contextmanager
def route_is_kept(site):
    """Assert that the laptop has the virtual router, and never loses it or learns another."""
    client = site.hosts["client"]
    wait_for("the laptop has its router", lambda: ROUTER in default_routes(site), 30)
    argv = ["nsenter", "-t", str(client.pid), "-m", "ip", "-n", "laptop", "-6", "monitor", "route"]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as monitor:
        try:
            client.wait("ip netns exec laptop ss -f netlink -a | grep -q 'rtnl:[1-9-]\\|rtnl:ip'")
            yield
        finally:
            monitor.terminate()
        assert "Deleted default" not in monitor.stdout.read()
    (route,) = default_routes(site).splitlines()
    assert ROUTER in route


def declare(host, **services):
    """Make these the draft's services, besides the standing ones."""
    script = (
        "import json, sys, pathlib, ruamel.yaml\n"
        f"file = pathlib.Path('{CLUSTER}')\n"
        "cluster = ruamel.yaml.YAML(typ='safe').load(file)\n"
        f"cluster['services'] = {SERVICES | services}\n"
        "file.write_text(json.dumps(cluster, indent=1))\n"
    )
    write_file(host, "/root/declare.py", script)
    host.run(f"{sys.executable} /root/declare.py")


def kea_file(interface):
    """Return a file with which Kea ends after a second unless it can listen on the interface."""
    sockets = {
        "interfaces": [interface],
        "service-sockets-require-all": True,
        "service-sockets-max-retries": 1,
        "service-sockets-retry-wait-time": 1000,
    }
    leases = {"type": "memfile", "persist": False}
    return json.dumps({"Dhcp4": {"interfaces-config": sockets, "lease-database": leases}})


def haproxy_file(address):
    return f"frontend web\n  mode http\n  timeout client 5s\n  bind {address}\n"


def find_active(site):
    """Follow a move. On a slow machine, a failed service moves the group before its rollback."""
    site.wait_healthy()
    if site.active.tried("systemctl is-active radvd").returncode:
        site.swap()


def wait_until_ready(host):
    """Wait until a booting gateway could take over, without the CPU time of `hafwctl status`."""
    record = Path(f"/proc/{host.pid}/root/run/hafw/{host.name}/units/observer.json")

    def has_started_services():
        return (record.exists() and not json.loads(record.read_text())["failure"]) or time.sleep(
            0.2
        )

    wait_for("the gateway has started its services", has_started_services, 120)
    host.wait(
        "systemctl is-active hafw-handover; journalctl -b -u hafwd | grep 'main: .* is ACTIVE'"
    )


def assert_retired(site, unit):
    for host in (site.active, site.backup):
        host.wait(f"test ! -e /etc/systemd/system/{unit}.service.d")
        host.wait("test ! -e /run/hafw/*/units/dhcp.json")
        state = host.run(f"systemctl show -p ActiveState,UnitFileState,Job {unit}").split()
        assert {"UnitFileState=disabled", "Job="} < set(state)
        assert "ActiveState=active" not in state


def test_no_restart_of_radvd_withdraws_the_router(site):
    with route_is_kept(site):
        site.active.run("systemctl restart radvd")
        # The file of the former router names its card.
        site.active.run(f"sed -i 's/interface lan /interface lan0 /; s/1::.64/7::\\/64/' {RADVD}")
        site.active.run("hafwctl config apply --yes")
        site.hosts["client"].wait("ip -n laptop -6 address | grep 2001:db8:7:")

    site.active.run(f"sed -i 's/interface lan0 /interface eth7 /' {RADVD}")
    refusal = site.active.tried("hafwctl config apply --yes")
    site.active.run(f"sed -i 's/interface eth7 /interface lan0 /' {RADVD}")
    assert refusal.returncode
    assert f"{RADVD}, line 2" in refusal.stdout


def test_a_revision_with_which_kea_dies_after_a_second_is_rolled_back(site):
    unit = "kea-dhcp4-server"
    dhcp = {"unit": unit, "run_on": "active", "files": [KEA]}
    gateways = (site.active, site.backup)
    for host in gateways:
        host.run(f"ip link add unplugged type veth; systemctl -q enable {unit}")

    def assert_bad_file_is_undone():
        write_file(site.active, KEA, kea_file("unplugged"))
        result = site.active.tried("hafwctl config apply --yes")
        assert result.returncode, result.stdout
        assert f"service dhcp: {unit}" in result.stdout

    declare(site.active, dhcp=dhcp)
    assert_bad_file_is_undone()
    assert_retired(site, unit)
    site.active.run("hafwctl config show --to /etc/hafw")
    find_active(site)

    for host in gateways:
        host.run(f"systemctl -q enable {unit}")
    declare(site.active, dhcp=dhcp)
    write_file(site.active, KEA, kea_file("lan0"))
    site.active.run("hafwctl config apply --yes")
    assert_bad_file_is_undone()
    for host in gateways:
        host.wait(f"grep -q lan0 {KEA}")
    find_active(site)
    site.active.run(f"systemctl is-active {unit}")

    declare(site.active)
    site.active.run("hafwctl config apply --yes")
    assert_retired(site, unit)


def test_a_reload_that_haproxy_ignores_is_rolled_back(site):
    active = site.active
    declare(active, proxy={"unit": "haproxy", "run_on": "active", "files": [HAPROXY]})
    write_file(active, HAPROXY, haproxy_file("127.0.0.1:8001"))
    active.run("hafwctl config apply --yes")
    started = active.run("systemctl show -P InvocationID haproxy")

    write_file(active, HAPROXY, haproxy_file("127.0.0.1:8001,192.0.2.77:8002"))
    result = active.tried("hafwctl config apply --yes")
    assert result.returncode, result.stdout
    assert "service proxy: haproxy" in result.stdout

    write_file(active, HAPROXY, haproxy_file("127.0.0.1:8003"))
    active.run("hafwctl config apply; ss -Hltn | grep :8003")
    assert active.run("systemctl show -P InvocationID haproxy") == started


def test_crashes_are_a_failure_although_systemd_repairs_them(site):
    find_active(site)
    active = site.active
    proxy = {"unit": "haproxy", "run_on": "active", "files": [HAPROXY], "weight": 0}
    declare(active, proxy=proxy)
    write_file(active, HAPROXY, haproxy_file("127.0.0.1:8003"))
    active.run("hafwctl config apply --yes")
    for _ in range(3):
        time.sleep(STABLE_S)  # Each run is long enough to look healthy by itself.
        active.run("systemctl kill --signal=KILL haproxy")
    active.wait("hafwctl status | grep 'haproxy.service keeps crashing'")
    declare(active)
    active.run("hafwctl config apply --yes")


def test_every_shutdown_hands_over_first_and_keeps_the_hosts_route(site):
    find_active(site)
    with route_is_kept(site):
        for _ in range(SHUTDOWNS):
            host = site.active
            host.run(": >/root/stops")
            host.tried("systemctl poweroff")
            wait_for("the gateway is off", lambda host=host: not host.is_on, 28)
            assert (host.disk / "upper/root/stops").read_text() == "after\n"
            site.power_cut()  # This clears the kernel's state.
            site.lab.heal(host.name)
            host.boot()
            site.active.wait("systemctl is-active radvd")
            wait_until_ready(host)
