"""The default lab with a provider on its segment `wan`, which the host `server` plays."""

import json
import os
import sys
from contextlib import ExitStack, contextmanager
from ipaddress import ip_address, ip_network
from unittest import mock

from ruamel.yaml import YAML

from tests.support.booted_lab import added
from tests.support.own_lab import FOLDER, own_lab
from tests.support.provider import running_provider, unpacked_programs
from tests.support.site import Site
from tests.support.waiting import wait_for

MAC = "02:00:00:00:05:05"
CABLE = {"segment": "wan", "dhcp": True, "delegate": {"lan": 1}, "mac": MAC}
POLICY = """\
zones: {lan: [lan], wan: [cable]}
rules:
  - {from: lan, to: any, action: accept}
nat:
  masquerade: [{from: lan, to: wan}]
"""


def provider_cluster(provider=CABLE, more=None):
    """Return the lab's cluster.yaml as a dictionary, with the provider `cable` on `wan`."""
    cluster = YAML(typ="safe").load(FOLDER / "cluster.yaml")
    del cluster["groups"]["main"]["vips"]["wan"]
    for name in ("gw1", "gw2"):
        del cluster["nodes"][name]["segments"]["wan"]["addresses"]
    cluster["providers"] = {"cable": dict(provider)}
    cluster |= {"lease": {"heartbeat_ms": 100, "lease_ms": 1000}, "damping": {"losses": 0}}
    return added(cluster, more or {})


class ProviderLab(Site):
    """A running lab and its provider."""

    def __init__(self, lab, provider, stack):
        super().__init__(lab, stack)
        self.provider = provider

    def roles(self):
        """Return the ACTIVE gateway and the BACKUP."""

        def holder():
            return self.status("wit")["groups"][0]["holder"] in self.lab.gateways

        wait_for("a gateway is ACTIVE", holder, 60)
        active = self.status("wit")["groups"][0]["holder"]
        return active, "gw2" if active == "gw1" else "gw1"

    def preferred_address(self, prefix):
        """Return the client's address in a prefix, if it would use that for new connections."""
        shown = self.run("client", "ip -6 -json address show dev lan0 -tentative -deprecated")
        for link in json.loads(shown):
            for entry in filter(None, link["addr_info"]):
                if ip_address(entry["local"]) in ip_network(prefix):
                    return entry["local"]
        return None


@contextmanager
def provider_lab(folder, *, provider=CABLE, more=None, policy=POLICY, dhcpcd=None, **options):
    """Yield a `ProviderLab` without systemd. `options` are for its `Provider`.

    `dhcpcd` is a directory with another version of that program.
    """
    cluster = json.dumps(provider_cluster(provider, more))
    path = f"{sys.prefix}/bin:{os.environ['PATH']}:{unpacked_programs()}"
    if dhcpcd:
        path = f"{dhcpcd}:{path}"
    with ExitStack() as stack:
        stack.enter_context(mock.patch.dict(os.environ, PATH=path))
        lab = stack.enter_context(own_lab(folder, "", policy, cluster))
        running = running_provider("hafw-server", "wan0", MAC, folder, **options)
        site = ProviderLab(lab, stack.enter_context(running), stack)
        site.run(
            "client", "sysctl -qw net.ipv6.conf.lan0.accept_ra=1 net.ipv6.conf.lan0.autoconf=1"
        )
        yield site
