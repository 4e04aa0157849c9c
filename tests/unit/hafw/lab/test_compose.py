"""Test that docker-compose.yml matches hafw/lab/cluster.yaml and the lab's network plan."""

import subprocess
import sys
from ipaddress import ip_address, ip_network

import pytest
from ruamel.yaml import YAML

from hafw.base.errors import RefusedError
from hafw.config.load import load_cluster
from hafw.kernel import netns
from hafw.lab import adopted, topology
from hafw.lab.config_files import default_config_file
from tests.support.paths import ROOT

COMPOSE = YAML(typ="safe").load(ROOT / "docker-compose.yml")
CONFIG = load_cluster(default_config_file())
PLAN = topology.plan(CONFIG)


def subnets(network):
    return [ip_network(pool["subnet"]) for pool in COMPOSE["networks"][network]["ipam"]["config"]]


def test_it_has_the_hosts_and_networks_of_the_lab():
    assert set(COMPOSE["services"]) == {host.name for host in PLAN.hosts}
    assert set(COMPOSE["networks"]) == set(PLAN.bridges)


def test_one_service_builds_the_image_and_none_pulls_it():
    services = COMPOSE["services"].values()
    assert len({service["image"] for service in services}) == 1
    assert sum("build" in service for service in services) == 1, "parallel builds of a tag fail"
    assert {service["pull_policy"] for service in services} == {"build", "never"}


@pytest.mark.parametrize("host", PLAN.hosts, ids=lambda host: host.name)
def test_each_container_gets_the_addresses_that_its_devices_are_found_by(host):
    service = COMPOSE["services"][host.name]
    assert service["command"] == host.name
    assert set(service["networks"]) == {port.bridge for port in host.ports}
    for port in host.ports:
        given = {ip_address(text) for text in service["networks"][port.bridge].values()}
        # Docker assigns one address per family. `topology.configure_container_host` adds the
        # client's others.
        first = {address.version: address for address in reversed(port.addresses)}
        assert given == {address.ip for address in first.values()}
        assert {address.network for address in first.values()} == set(subnets(port.bridge))


@pytest.mark.parametrize("name", PLAN.bridges)
def test_no_address_of_a_network_is_used_twice(name):
    network = COMPOSE["networks"][name]
    assert network["driver_opts"]["com.docker.network.bridge.name"] == adopted.BRIDGE_PREFIX + name
    used = [ip_address(pool["gateway"]) for pool in network["ipam"]["config"]]
    used += [vip for group in CONFIG.groups.values() for vip in group.vips.get(name, [])]
    for host in PLAN.hosts:
        used += [a.ip for port in host.ports if port.bridge == name for a in port.addresses]
    assert len(used) == len(set(used))
    assert all(any(address in subnet for subnet in subnets(name)) for address in used)


@pytest.mark.parametrize("service", COMPOSE["services"])
def test_the_files_it_mounts_are_there_and_one_cluster(service):
    mounted = dict(
        volume.split(":")[:2][::-1]
        for volume in COMPOSE["services"][service]["volumes"]
        if volume.startswith("./")
    )
    assert (ROOT / mounted["/etc/hafw/cluster.yaml"]).resolve() == default_config_file()
    policy = ROOT / mounted[f"/etc/hafw/{CONFIG.policy}"]
    assert policy.resolve() == default_config_file().with_name(CONFIG.policy)


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Redirect the lab's directories to `tmp_path`, and create the directory of a container."""
    for name in ("RUN", "BPF"):
        monkeypatch.setenv(f"HAFW_{name}_ROOT", str(tmp_path / name))
    monkeypatch.setattr(netns, "NETNS_DIR", tmp_path / "netns")
    (tmp_path / "netns").mkdir()
    (tmp_path / "container/gw1").mkdir(parents=True)
    return tmp_path


def test_leaving_the_containers_removes_links_alone(machine):
    assert not adopted.remove_adoption_links()
    for name in ("RUN", "BPF", "netns/hafw-gw1", "netns/other"):
        (machine / name).symlink_to(machine / "container")
    (machine / "netns/hafw-gw2").touch()
    assert adopted.is_adopted()
    assert adopted.remove_adoption_links()
    assert {path.name for path in machine.iterdir()} == {"container", "netns"}
    assert {path.name for path in (machine / "netns").iterdir()} == {"hafw-gw2", "other"}
    assert (machine / "container/gw1").is_dir()


def test_a_machine_with_a_node_adopts_no_containers(machine):
    (machine / "RUN/gw1").mkdir(parents=True)
    with pytest.raises(RefusedError, match="there is a lab or a node"):
        adopted._link(machine / "RUN", machine / "container")
    (machine / "RUN/gw1").rmdir()
    adopted._link(machine / "RUN", machine / "container")
    assert adopted.is_adopted()


def test_the_first_process_buries_the_daemons_of_a_dead_hafwd():
    code = (
        "import os, subprocess; from pathlib import Path; from hafw.lab.labd import Labd\n"
        "orphan = subprocess.Popen(['true'])\n"
        "os.waitid(os.P_PID, orphan.pid, os.WEXITED | os.WNOWAIT)\n"
        "Labd(['gw1'], Path(), {}, here=True)._reap_orphans()\n"
        "assert not Path(f'/proc/{orphan.pid}').exists()\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True, cwd=ROOT)
