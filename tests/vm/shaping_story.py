"""What `test_shaping` runs in its machine: the lab behind a slow line with long queues."""

import re
import socket
import statistics
import tempfile
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from ruamel.yaml import YAML

from hafw.kernel.netns import entered
from hafw.lab.lab import Lab
from hafw.lab.namespaces import namespace_of
from tests.support.own_lab import FOLDER
from tests.support.site import Site
from tests.support.waiting import wait_for
from tests.vm.pppoe_site import SLOW, as_yaml, say

SERVER = "198.51.100.10"
CLUSTER = YAML(typ="safe").load(FOLDER / "cluster.yaml") | SLOW
SHAPING = {"shaping": {"wan": {"upload_mbit": 1.6, "download_mbit": 1.6}}}
LINE = "root tbf rate 2mbit burst 8k latency 1s"
LOW_MS = 60
"""One large packet takes 7.5 ms at this rate, and the machine is emulated."""
HIGH_MS = 200
WAIT_S = 300


def socket_on(host):
    with entered(namespace_of(host)):
        made = socket.socket()
    made.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"cubic")
    return made


def pump(step):
    with suppress(OSError):
        while step():
            pass


@contextmanager
def transfer(direction):
    """Fill the line in one direction with four connections."""
    with ExitStack() as stack:
        listener = stack.enter_context(socket_on("server"))
        listener.bind((SERVER, 0))
        listener.listen()
        for _ in range(4):
            client = stack.enter_context(socket_on("client"))
            client.connect(listener.getsockname())
            server = stack.enter_context(listener.accept()[0])
            for end in (client, server):
                end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
                stack.callback(pump, lambda end=end: end.shutdown(socket.SHUT_RDWR))
            sender, receiver = (client, server) if direction == "upload" else (server, client)
            for step in (
                lambda sender=sender: sender.send(bytes(10_000)),
                lambda receiver=receiver: receiver.recv(100_000),
            ):
                threading.Thread(target=pump, args=(step,), daemon=True).start()
        yield


def round_trips_ms(site, when):
    """Return the median round trip during an upload, and that during a download."""
    medians = []
    for direction in ("upload", "download"):
        with transfer(direction):
            time.sleep(10)  # The queues need this long to fill.
            output = site.run("client", f"ping -c 20 -i 0.3 -W 5 {SERVER}")
        medians.append(statistics.median(map(float, re.findall(r"time=([\d.]+)", output))))
        say(f"{when}, {direction}: {medians[-1]:.0f} ms")
    return medians


def slow_line_down(site):
    site.run("sw", f"tc qdisc add dev server-wan0 {LINE}")
    for gateway in site.lab.gateways:
        site.run("sw", f"tc qdisc add dev {gateway}-wan0 {LINE}")


def main():
    directory = Path(tempfile.mkdtemp())
    directory.chmod(0o755)
    (directory / "cluster.yaml").write_text(as_yaml(CLUSTER))
    (directory / "policy.yaml").write_text((FOLDER / "policy.yaml").read_text())
    lab = Lab(directory / "cluster.yaml")
    lab.up()
    lab.wait_ready(WAIT_S)
    site = Site(lab)
    slow_line_down(site)
    assert min(round_trips_ms(site, "without shaping")) > HIGH_MS

    lab.config_file.write_text(as_yaml(CLUSTER | SHAPING))
    site.type("gw1", "config apply --yes")
    assert max(round_trips_ms(site, "with shaping")) < LOW_MS

    active, backup = site.active(), site.backup()
    lab.power_off(active)
    wait_for("a takeover", lambda: site.announces(backup), WAIT_S)
    assert max(round_trips_ms(site, "after a power cut")) < LOW_MS

    site.type(backup, "config rollback --yes")
    assert "cake" not in site.run(backup, "tc qdisc")
    assert "hafw-q" not in site.run(backup, "ip link")
    say("passed")


if __name__ == "__main__":
    main()
