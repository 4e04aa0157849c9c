"""A booted lab that serves DHCP and DNS as docs/operating/dhcp-dns.md says, and its clients."""

import json
import os
import re
import socket
import struct
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path

from ruamel.yaml import YAML

from hafw.kernel.netns import entered
from tests.support.booted_lab import HAFW_OF_THIS_TREE, ROOT, added, booted_lab
from tests.support.own_lab import FOLDER

OPTIONS = "/etc/dnsmasq.d/office.conf"
LEASES = "/var/lib/misc/dnsmasq.leases"
VIP = "192.0.2.254"
ANSWER_S = 30
PAGE = ROOT / "docs/operating/dhcp-dns.md"
_PACKAGES = f"""
for package in {sys.prefix}/programs/dnsmasq_*.deb {sys.prefix}/programs/radvd_*.deb; do
  dpkg-deb --fsys-tarfile $package | tar -xC / --keep-directory-symlink
done
"""


def _files_in(text):
    """Return the lab's files, with the additions that a part of the page shows."""
    yaml = YAML(typ="safe")
    own = {name: yaml.load(FOLDER / name) for name in ("cluster.yaml", "policy.yaml")}
    own["cluster.yaml"]["lease"] = {"heartbeat_ms": 100, "lease_ms": 1000}
    own["cluster.yaml"]["damping"] = {"losses": 0}
    for name, block in re.findall(r"(?ms)^```yaml\n# (\S+)\n(.*?)^```", text):
        own[name] = added(own[name], yaml.load(block))
    return {f"/etc/hafw/{name}": json.dumps(content, indent=1) for name, content in own.items()}


def add_ipv6(site):
    """Follow the section "Add IPv6" on the ACTIVE gateway."""
    page = PAGE.read_text()
    for path, text in _files_in(page).items():
        Path(f"/proc/{site.active.pid}/root{path}").write_text(text)
    site.active.run(re.search(r"(?s)## Add IPv6.*?```sh\n(.*?)```", page)[1])
    site.wait_healthy()


@contextmanager
def dhcp_lab(folder, options="", packages=""):
    """Yield a healthy BootedLab that serves IPv4.

    `options` are further lines for dnsmasq, and the script `packages` installs further programs.
    """
    text = PAGE.read_text().partition("## Add IPv6")[0]
    files = _files_in(text)
    # dnsmasq would ping each new address for three seconds.
    files[OPTIONS] = re.search(r"(?s)```ini\n(.*?)```", text)[1] + f"no-ping\nno-resolv\n{options}"
    with booted_lab(folder) as site:
        site.install(_PACKAGES + packages + HAFW_OF_THIS_TREE, files, "")
        for name in site.lab.config.nodes:
            site.hosts[name].boot()
        site.active.wait("hafwctl group move main gw1 --yes --wait 30", 90)
        site.active.wait("hafwctl config apply --yes", 60)
        site.wait_healthy()
        yield site


def lease_file(host):
    """Return the path at which this process finds a booted host's lease file."""
    return Path(f"/proc/{host.pid}/root{LEASES}")


def _ask(request, address, port, own_port, identity, retry_s=0.05):
    """Send a request from the LAN until a reply has the same bytes in the slice `identity`."""
    with entered("hafw-client"):
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        client = socket.socket(family, socket.SOCK_DGRAM)
    with client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lan0")
        client.bind(("", own_port))
        client.settimeout(retry_s)
        deadline = time.monotonic() + ANSWER_S
        while time.monotonic() < deadline:
            client.sendto(request, (address, port))
            with suppress(TimeoutError):
                while (reply := client.recv(2000))[identity] != request[identity]:
                    pass
                return reply
    raise AssertionError(f"nothing answers on port {port} of {address}")


def _mac(host):
    return b"\2\0" + host.to_bytes(4)


def _ask4(host, options, retry_s=0.05):
    """Send a DHCP message (RFC 2131), and return the address in the reply."""
    request = b"\1\1\6\0" + os.urandom(4) + b"\0\0\x80\0" + bytes(16) + _mac(host) + bytes(202)
    request += b"c\x82Sc"
    for code, value in options.items():
        request += bytes([code, len(value)]) + value
    reply = _ask(request + b"\xff", "255.255.255.255", 67, 68, slice(4, 8), retry_s)
    return socket.inet_ntoa(reply[16:20])


def offer4(host, wanted="0.0.0.0"):
    """Return the address that is offered to a host, which is given by a number."""
    return _ask4(host, {53: b"\1", 50: socket.inet_aton(wanted)})


def lease4(host, name, wanted="0.0.0.0"):
    """Lease an IPv4 address, and return it."""
    offer = socket.inet_aton(offer4(host, wanted))
    options = {53: b"\3", 50: offer, 54: socket.inet_aton(VIP), 12: name.encode()}
    return _ask4(host, options, retry_s=4)  # Each request makes dnsmasq write its file.


def lease6(host, name):
    """Lease an IPv6 address by rapid commit (RFC 8415). Return it and the server's DUID."""
    options = {
        1: b"\0\3\0\1" + _mac(host),
        3: struct.pack("!III", 1, 0, 0),
        6: struct.pack("!H", 23),
        14: b"",
        39: bytes([1, len(name)]) + name.encode(),
    }
    request = b"\1" + os.urandom(3)
    for code, value in options.items():
        request += struct.pack("!HH", code, len(value)) + value
    reply = _options6(_ask(request, "ff02::1:2", 547, 546, slice(1, 4))[4:])
    assert reply[23] == socket.inet_pton(socket.AF_INET6, "2001:db8:1::fe"), "the name server"
    return socket.inet_ntop(socket.AF_INET6, _options6(reply[3][12:])[5][:16]), reply[2]


def _options6(data):
    options = {}
    while data:
        code, length = struct.unpack_from("!HH", data)
        options[code] = data[4 : 4 + length]
        data = data[4 + length :]
    return options


def resolve(name, family=socket.AF_INET):
    """Return the address of a host in home.arpa, or None. The query uses that family too."""
    server, kind, size = (VIP, 1, 4) if family == socket.AF_INET else ("2001:db8:1::fe", 28, 16)
    query = os.urandom(2) + b"\1\0\0\1" + bytes(6) + bytes([len(name)]) + name.encode()
    query += b"\4home\4arpa\0" + struct.pack("!HH", kind, 1)
    reply = _ask(query, server, 53, 0, slice(2))
    return socket.inet_ntop(family, reply[-size:]) if reply[7] else None
