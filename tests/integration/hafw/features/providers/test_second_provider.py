"""Follow docs/operating/second-provider.md, and let the lines die as docs/emergency.md describes.

The new line has DHCP, which the page shows beside PPPoE. The tests must run in order.
"""

import json
import os
import re
import sys
from contextlib import ExitStack
from unittest import mock

import pytest
from ruamel.yaml import YAML

from tests.support.booted_lab import added, sections_of
from tests.support.doctor import shell
from tests.support.own_lab import own_lab
from tests.support.paths import ROOT
from tests.support.provider import ADDRESS, FAR, running_provider, unpacked_programs
from tests.support.provider_lab import MAC, POLICY, ProviderLab, provider_cluster
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600), pytest.mark.gate("providers")]
GUIDE = (ROOT / "docs/operating/second-provider.md").read_text()
DEAD_LINE = sections_of((ROOT / "docs/emergency.md").read_text())["The line is dead"]
CABLE = "100.64.1.2"
CLUSTER = provider_cluster({"segment": "wan", "address": f"{CABLE}/24", "router": "100.64.1.1"})
CABLE_TO_SWITCH = """
ip link add wan1 up type veth peer {host}-wan1 netns hafw-sw
ip -n hafw-sw link set {host}-wan1 master modem up
"""


@pytest.fixture(scope="module")
def site(lab_alone, tmp_path_factory):
    """Yield a site with the provider `cable`, and with the cables of step 1."""
    folder = tmp_path_factory.mktemp("second")
    path = f"{sys.prefix}/bin:{os.environ['PATH']}:{unpacked_programs()}"
    with ExitStack() as stack:
        stack.enter_context(mock.patch.dict(os.environ, PATH=path))
        lab = stack.enter_context(own_lab(folder, "", POLICY, json.dumps(CLUSTER)))
        shell("ip link add modem up type bridge", "sw")
        for host in (*lab.gateways, "server"):
            shell(CABLE_TO_SWITCH.format(host=host), host)
        shell("ip address add 100.64.1.1/24 dev wan0", "server")
        provider = stack.enter_context(running_provider("hafw-server", "wan1", MAC, folder))
        yield ProviderLab(lab, provider, stack)


def files_of_the_guide():
    """Return the site's two files with the guide's additions, by name."""
    load = YAML(typ="safe").load
    (dhcp,) = re.findall(r"write `(.+?)` in place of `pppoe`", GUIDE)
    # The provider serves only the MAC that it knows.
    guide = re.sub(r"pppoe: \{.*?\}", f'{dhcp}, mac: "{MAC}"', GUIDE)
    files = {"cluster.yaml": CLUSTER, "policy.yaml": load(POLICY)}
    for name, block in re.findall(r"(?s)```yaml\n *# (\S+)\n(.*?)```", guide):
        files[name] = added(files[name], load(block))
    return files


def wait_for_source(site, address):
    """Wait until the client's new connections leave from a public address."""

    def is_used():
        if site.tried("client", f"ping -c1 -W1 {FAR[4]}").returncode:
            return False
        return site.connect("new", "client", "server", FAR[4]) == address

    wait_for(f"new connections leave from {address}", is_used, 90)


def unplug(site, device):
    """Cut a line behind its modem, so that no gateway loses a carrier."""
    site.provider.run(f"tc qdisc add dev {device} root pfifo limit 0")


def plug(site, device):
    site.provider.run(f"tc qdisc del dev {device} root")


def test_the_guide_adds_a_line_and_the_first_one_stands_by(site, tmp_path):
    wait_for_source(site, CABLE)
    for name, content in files_of_the_guide().items():
        (tmp_path / name).write_text(json.dumps(content))
    apply, status = re.findall(r"`(hafwctl .+?)`", GUIDE.partition("\n## ")[0])
    site.run("gw1", f"{apply} {tmp_path}")
    wait_for_source(site, ADDRESS)
    active, _ = site.roles()
    site.wait(active, f"{status} | grep 'by hp-dsl'")

    unplug(site, "wan1")
    wait_for_source(site, CABLE)
    plug(site, "wan1")
    wait_for_source(site, ADDRESS)
    assert site.roles()[0] == active


def test_status_names_a_dead_line_which_then_heals_without_a_command(site):
    (verdict,) = re.findall(r"`(OUTAGE: .+?)`", DEAD_LINE)
    active, _ = site.roles()
    for device in ("wan0", "wan1"):
        unplug(site, device)
    site.wait(active, f"hafwctl status | head -1 | grep '{verdict}'")
    site.wait_problem(active, "provider_silent")
    assert site.roles()[0] == active

    plug(site, "wan0")
    wait_for_source(site, CABLE)
    plug(site, "wan1")
    wait_for_source(site, ADDRESS)
    site.wait(active, "hafwctl status", 90)
