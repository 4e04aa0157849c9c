"""An Internet provider in a network namespace, made of ISC's dhcpd and radvd.

It serves one MAC, delegates a prefix, and routes that prefix to the customer. Its router goes on
while its DHCP servers are stopped. `make .venv/.programs` fetches the programs.
"""

import fcntl
import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from hafw.config.attraction.model import eui64_link_local
from tests.support.network import inside, nsenter
from tests.support.waiting import wait_for

PROGRAMS = Path(sys.prefix) / "programs"
ROUTER = "100.64.0.1"
ADDRESS = "100.64.0.100"
PREFIX = "2001:db8:7000::/56"
NAME_SERVER = "198.19.0.53"
FAR = {4: "198.19.0.1", 6: "2001:db8:99::1"}
"""A host on the Internet, which the provider's namespace is too."""
DHCP4 = """\
authoritative; ping-check false;
option classless-routes code 121 = array of unsigned integer 8;
default-lease-time {lease_s}; max-lease-time {lease_s}; min-lease-time 1;
subnet 0.0.0.0 netmask 0.0.0.0 {{
  option subnet-mask {netmask}; option routers {router}; option domain-name-servers {name_server};
  option domain-name "$(touch /run/provider-text) `id`";
  {options}
}}
host customer {{ hardware ethernet {mac}; fixed-address {address}; }}
"""
DHCP6 = """\
authoritative;
default-lease-time {lease_s}; preferred-lifetime {lease_s};
option dhcp-renewal-time {renew_s}; option dhcp-rebinding-time {rebind_s};
subnet6 2001:db8:98::/64 {{ }}
host customer {{
  host-identifier option dhcp6.client-id 00:03:00:01:{mac}; fixed-prefix6 {prefix};
}}
"""
RADVD = "interface {device} {{ AdvSendAdvert on; AdvManagedFlag on; }};\n"


def unpacked_programs():
    """Return a directory with dhcpcd, radvd and dhcpd, to be put on the PATH of a lab."""
    assert PROGRAMS.is_dir(), "the programs are not here: make .venv/.programs"
    root = PROGRAMS / "unpacked"
    with (PROGRAMS / "unpacked.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (root / "done").exists():
            for name in ("dhcpcd-base", "isc-dhcp-server", "radvd"):
                (package,) = PROGRAMS.glob(f"{name}_*.deb")
                subprocess.run(["dpkg", "-x", package, root], check=True)
            (root / "done").touch()
    return root / "usr/sbin"


class Provider:
    """The provider on the interface `device` of a namespace. `folder` gets its files."""

    def __init__(self, namespace, device, mac, folder, *, lease_s=600):
        self.address = ADDRESS
        self.router = ROUTER
        self.netmask = "255.255.255.0"
        self.prefix = PREFIX
        self.lease_s = lease_s
        self.options = ""
        """Further statements for the DHCP server's subnet."""
        self._namespace = namespace
        self._device = device
        self._mac = mac
        self._folder = Path(folder)
        self._running = {}
        self._routed = None

    def run(self, script):
        return inside(self._namespace, "sh", "-ec", script)

    def build(self):
        """Set up the router and the Internet, and start the router's advertisements."""
        self.run(f"""
            ip address add {ROUTER}/24 dev {self._device}
            ip address add 2001:db8:98::1/64 dev {self._device} nodad
            ip address replace fe80::98/64 dev {self._device} nodad
            ip address add {FAR[4]}/32 dev lo
            ip address add {NAME_SERVER}/32 dev lo
            ip address add {FAR[6]}/128 dev lo nodad
            sysctl -qw net.ipv6.conf.all.forwarding=1
        """)
        file = self._write("radvd.conf", RADVD.format(device=self._device))
        self._start("radvd", "radvd", "-n", "-m", "stderr", "-C", file, "-p", f"{file}.pid")

    def start(self):
        """Start the DHCP servers afresh, with the present attributes."""
        self.stop()
        if self._routed:
            self.run(f"ip -6 route del {self._routed}")
        customer = eui64_link_local(self._mac)
        self.run(f"ip -6 route add {self.prefix} via {customer} dev {self._device}")
        self._routed = self.prefix
        values = vars(self) | {"mac": self._mac, "name_server": NAME_SERVER}
        values |= {"renew_s": self.lease_s // 2, "rebind_s": self.lease_s * 4 // 5}
        for family, template in ((4, DHCP4), (6, DHCP6)):
            name = f"dhcp{family}"
            file = self._write(f"{name}.conf", template.format(**values))
            leases = self._write(f"{name}.leases", "")
            options = "-d", "--no-pid", "-cf", file, "-lf", leases, self._device
            self._start(name, "dhcpd", f"-{family}", *options)
            wait_for(lambda name=name: self.log(name), lambda name=name: self._is_ready(name), 30)

    def stop(self, names=("dhcp4", "dhcp6")):
        """Stop the DHCP servers."""
        for name in names:
            if process := self._running.pop(name, None):
                os.killpg(process.pid, 9)
                process.wait()

    def log(self, name):
        """Return what `dhcp4` or `dhcp6` has printed since its start."""
        return (self._folder / f"{name}.log").read_text()

    def _is_ready(self, name):
        return "Server starting service" in self.log(name)

    def _write(self, name, text):
        file = self._folder / name
        file.write_text(text)
        file.chmod(0o644)
        return str(file)

    def _start(self, name, program, *arguments):
        with (self._folder / f"{name}.log").open("w") as log:
            self._running[name] = subprocess.Popen(
                [*nsenter(self._namespace), unpacked_programs() / program, *arguments],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
            )  # fmt: skip


@contextmanager
def running_provider(namespace, device, mac, folder, **options):
    """Yield a `Provider` whose router and servers run."""
    provider = Provider(namespace, device, mac, folder, **options)
    try:
        provider.build()
        provider.start()
        yield provider
    finally:
        provider.stop(("dhcp4", "dhcp6", "radvd"))
