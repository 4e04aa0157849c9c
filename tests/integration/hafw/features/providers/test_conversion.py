"""Convert a running site from its own addresses to `providers` and back, by one apply each."""

import os
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.own_lab import own_lab
from tests.support.provider import ADDRESS, running_provider, unpacked_programs
from tests.support.provider_lab import POLICY, ProviderLab
from tests.support.provider_series import LIVE_PROVIDERS, MAC

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900), pytest.mark.gate("providers")]
SERVER = "198.51.100.10"
OWN_POLICY = POLICY.replace("cable", "wan")
RECIPE = f"ip link add isp0 link wan0 address {MAC} type macvlan"
"""The interface of the former recipe for DHCP, which has the line's MAC."""


def text_of(config):
    return config.model_dump_json(exclude_defaults=True)


@pytest.fixture
def site(lab_alone, tmp_path, monkeypatch):
    scripts = Path(sys.executable).parent
    monkeypatch.setenv("PATH", f"{scripts}:{os.environ['PATH']}:{unpacked_programs()}")
    with ExitStack() as stack:
        lab = stack.enter_context(own_lab(tmp_path, "", OWN_POLICY, text_of(LIVE_PROVIDERS[0])))
        provider = stack.enter_context(running_provider("hafw-server", "wan0", MAC, tmp_path))
        yield ProviderLab(lab, provider, stack)


def test_each_conversion_takes_one_apply_and_no_failover(site, tmp_path):
    (edits := tmp_path / "edits").mkdir()
    site.run("gw1", RECIPE)
    epoch = site.status("gw1")["groups"][0]["epoch"]
    for number, config in enumerate(LIVE_PROVIDERS[1:]):
        line = config.providers.get("cable")
        for name in site.lab.gateways:
            for address in config.nodes[name].segments["wan"].addresses:
                site.run(name, f"ip address add {address} dev wan0")
                site.run(name, f"ip route add default via {SERVER} dev wan0")
        (edits / "cluster.yaml").write_text(text_of(config))
        (edits / "policy.yaml").write_text(POLICY if line else OWN_POLICY)
        site.run("gw1", f"hafwctl config apply {edits} --yes --force")
        for name in site.lab.gateways if line else ():
            site.run(name, "ip -4 address flush dev wan0")
        site.wait("client", f"ping -c1 -W1 {SERVER}")
        source = site.connect(f"step {number}", "client", "server", SERVER)
        assert source == (ADDRESS if line and line.dhcp else "198.51.100.254")
        for name in site.lab.gateways:
            site.wait(name, "hafwctl status", 90)
        assert site.status("gw1")["groups"][0]["epoch"] == epoch, f"step {number} moved the group"
