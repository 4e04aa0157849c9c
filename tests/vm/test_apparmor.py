"""Test that chrony may read the linked resolv.conf under AppArmor (`make vm-apparmor`)."""

import pytest

from tests.vm.machines import run_in_one

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]
INSIDE = """
install() { dpkg --force-unsafe-io --no-triggers --install "$@"; }
# Print the server that the confined chronyd asks for a name. Nothing answers on the loopback.
asked() {
  python3 -c '
import select, socket, subprocess
servers = [socket.socket(type=socket.SOCK_DGRAM) for _ in range(2)]
for server, address in zip(servers, ("127.0.0.1", "127.0.0.9")):
    server.bind((address, 53))
chronyd = subprocess.Popen(["chronyd", "-Q", "-t", "60", "server time.example"])
ready = select.select(servers, [], [], 60)[0]
confinement = open(f"/proc/{chronyd.pid}/attr/current").read().strip()
chronyd.kill()
print(ready[0].getsockname()[0], confinement)'
}

systemctl mask --now systemd-resolved chrony
install build/vm/chrony/*.deb >/dev/null
systemctl start apparmor
echo nameserver 127.0.0.9 >/run/hafw-resolv.conf
ln -sf /run/hafw-resolv.conf /etc/resolv.conf
set -x

# The control: without hafw's rule, the C library falls back to 127.0.0.1.
test "$(asked)" = '127.0.0.1 /usr/sbin/chronyd (enforce)'
install build/vm/hafw.deb
test "$(asked)" = '127.0.0.9 /usr/sbin/chronyd (enforce)'
"""


def test_chrony_asks_the_servers_of_the_linked_file(tmp_path):
    assert run_in_one(tmp_path, ["build/vm/hafw.deb", "build/vm/chrony"], INSIDE) == 0
