"""Bare machines under systemd, on which a test follows the manual's guides."""

import io
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from ruamel.yaml import YAML

from tests.support.booted_lab import (
    HAFW_OF_THIS_TREE,
    NOTHING_ENABLED,
    ROOT,
    added,
    code_blocks,
    sections_of,
)

PROGRAMS = Path(sys.prefix) / "programs"
PACKAGES = f"""
printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d
export DEBIAN_FRONTEND=noninteractive
wanted='busybox|ddclient|dnsmasq|radvd|runit-helper|(lib)?perl|(lib)?systemd'
packages=$(ls {PROGRAMS}/*.deb | grep -E "/($wanted)")
dpkg --no-triggers --force-depends --install $packages >/dev/null
[ -e /usr/bin/wireguard-go ] || ln -s wireguard /usr/bin/wireguard-go
"""


class Office:
    """The hosts of a `BootedLab`, with hafw and Debian's programs installed but not configured."""

    def __init__(self, site, installation=PACKAGES + HAFW_OF_THIS_TREE):
        assert PROGRAMS.is_dir() or not installation, "no programs: make install-system"
        self.site = site
        self.hosts = site.hosts
        first = self.hosts["gw1"]
        first.prepare(installation + NOTHING_ENABLED)
        self._image = first.disk.rename(first.disk.with_name("image"))
        for host in self.hosts.values():
            self._install(host)

    def _install(self, host):
        subprocess.run(["cp", "-a", self._image, host.disk], check=True)
        self.power_on(host)
        if host.name in self.site.lab.gateways:
            # Nothing listens there, so a query for an outside name fails at once.
            host.run("echo nameserver 127.0.0.2 >/etc/resolv.conf")
            host.run("systemctl enable --now dnsmasq")  # Debian's package does this.

    def power_on(self, host):
        self.site.lab.heal(host.name)
        host.boot()

    def power_off(self, host):
        self.site.lab.silence(host.name)
        host.off()
        self.site.lab.power_off(host.name)
        host.prepare("ip link delete wg0 2>/dev/null || true")

    def destroy(self, *hosts):
        """Replace these hosts with bare ones."""
        for host in hosts:
            self.power_off(host)
            shutil.rmtree(host.disk)
        for host in hosts:
            self._install(host)

    def form_cluster(self, first, command, joins):
        """Run setup or restore on a host, and the join commands on the hosts that they name."""
        _begin(first, command)
        for name, join in joins.items():
            first.wait(f"cat /run/typed.out; grep -q '^On {name}:' /run/typed.out", 300)
            line = first.run(f"grep -A1 '^On {name}:' /run/typed.out | tail -1").strip()
            _begin(self.hosts[name], f"echo {shlex.quote(line)} | {join}")
        for name in (*joins, first.name):
            self.hosts[name].wait("cat /run/typed.out; test -s /run/typed.code", 400)
            self.hosts[name].run("cat /run/typed.out; exit $(cat /run/typed.code)")


def _begin(host, command):
    """Start a command that waits for other hosts."""
    script = f"({command}) >/run/typed.out 2>&1; echo $? >/run/typed.code"
    host.run(f"rm -f /run/typed.*; setsid -f sh -c {shlex.quote(script)} >/dev/null 2>&1")


def write_file(host, path, text):
    host.run(f"printf %s {shlex.quote(text)} >{path}")


def add_to_file(host, name, part):
    """Merge a dictionary into a host's cluster.yaml or policy.yaml."""
    yaml = YAML(typ="safe")
    yaml.representer.sort_base_mapping_type_on_output = False
    installed = yaml.load(host.run(f"cat /etc/hafw/{name}"))
    yaml.dump(added(installed, part), merged := io.StringIO())
    write_file(host, f"/etc/hafw/{name}", merged.getvalue())


def follow(host, page, heading, words=None):
    """Write the files and type the commands of one section of the manual, in its order.

    `words` replaces placeholders. Returns the blocks that belong on another machine, by name, and
    what the last commands have printed as `output`.
    """
    section = sections_of((ROOT / "docs" / page).read_text())[heading]
    for placeholder, word in (words or {}).items():
        section = section.replace(placeholder, word)
    others = {}
    for kind, name, text in code_blocks(section):
        if kind == "sh":
            others["output"] = host.run(text)
        elif kind == "yaml":
            add_to_file(host, name, YAML(typ="safe").load(text))
        elif name.startswith("/"):
            write_file(host, name, text)
        else:
            others[name] = text
    return others
