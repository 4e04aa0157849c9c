"""Pause the ACTIVE gateway with qemu's `stop` and `cont`, which stop its clocks too.

It needs `make box`. Only gw1 is a virtual machine; the other nodes are those of the lab.
The guest boots Debian's kernel without systemd, and runs `lease_guest` from a read-only share.
"""

import re
import select
import socket
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from hafw.config.inherited import encode_cluster
from hafw.lab.namespaces import SWITCH, call_in, namespace_of
from tests.support.own_lab import own_lab
from tests.support.paths import ROOT
from tests.support.site import Site
from tests.support.waiting import wait_for
from tests.vm.machines import BOOT_S, BY_HARDWARE, DISK, EMULATED_CPU, sh

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]
LEASE_S = 10
BURST_S = 4
SETTINGS = f"""\
lease:
  heartbeat_ms: 300
  lease_ms: {LEASE_S * 1000}
  announce_interval_s: 60  # No periodic frame can stand in for the announcement under test.
quorum: strict
"""
BIN = Path(sys.executable).parent
VIRTUAL_MAC = bytes.fromhex("00005e000101")
WHO_HAS_THE_VIP = bytes.fromhex(
    "ffffffffffff 020000000063 0806 0001 0800 06 04 0001"
    "020000000063 c0000263 000000000000 c00002fe"
)
ETH_P_ALL = 3
GUEST_PORT = "tap-lan"
GUEST_SCRIPT = """\
set -e
export PATH=/usr/sbin:/usr/bin
modprobe -a virtio_net nf_conntrack
ip link set lo up
{network}
cp -a /mnt/var/lib/hafw/gw1 /run/gw1
for name in run var/lib; do mount -t tmpfs -o mode=755 guest /mnt/$name; done
mkdir /mnt/var/lib/hafw
mv /run/gw1 /mnt/var/lib/hafw
for name in proc sys dev; do mount --bind /$name /mnt/$name; done
mount -t bpf guest /mnt/sys/fs/bpf
# hafw requires the same view of the mounts as process 1.
# With unshare, the kernel keeps its own root directory, from which it loads modules.
exec unshare --mount chroot /mnt env -C {checkout} HAFW_CLUSTER_GIVEN=stdin \
  {python} -m tests.vm.lease_guest --node gw1 --config inherited </mnt{config}
"""


def wire_guest(lab):
    """Give the guest a port on each of gw1's networks. Return qemu's options and its commands."""
    options = []
    commands = []
    for place, port in enumerate(lab.topology.host("gw1").ports):
        tap = f"tap-{port.bridge}"
        sh(*lab.nsenter(SWITCH), "ip", "tuntap", "add", tap, "mode", "tap")
        sh(*lab.nsenter(SWITCH), "ip", "link", "set", tap, "master", port.bridge, "up")
        options += ["-netdev", f"tap,id={tap},ifname={tap},script=no,downscript=no"]
        options += ["-device", f"virtio-net-pci,netdev={tap},mac={port.mac},romfile="]
        commands.append(f"ip link set eth{place} name {port.device} up")
        commands += [f"ip address add {address} dev {port.device}" for address in port.addresses]
    return options, "\n".join(commands)


@contextmanager
def guest(lab, folder):
    """Run gw1 in qemu, and yield a function that sends a command to qemu's monitor."""
    options, network = wire_guest(lab)
    script = folder / "guest.sh"
    config = folder / "cluster.json"
    config.write_bytes(encode_cluster(lab.config))
    script.write_text(
        GUEST_SCRIPT.format(network=network, checkout=ROOT, python=sys.executable, config=config)
    )
    booting = re.search(r"/vmlinuz (.*)", (DISK.parent / "grub.cfg").read_text())[1]
    share = "mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 host /mnt"
    init = f"modprobe -a 9p 9pnet_virtio; {share}; exec sh /mnt{script}"
    accelerator = "-accel kvm -cpu host" if BY_HARDWARE else f"-accel tcg -cpu {EMULATED_CPU}"
    argv = [
        "qemu-system-x86_64", *accelerator.split(), "-m", "1000", "-display", "none", "-no-reboot",
        "-serial", f"file:{folder}/console", "-monitor", "stdio",
        "-kernel", f"{DISK.parent}/root/vmlinuz", "-initrd", f"{DISK.parent}/root/initrd.img",
        "-drive", f"file={DISK},if=virtio,snapshot=on",
        "-virtfs", "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap",
        "-append", f'{booting} mitigations=off panic=-1 init=/bin/sh -- -c "{init}"', *options,
    ]  # fmt: skip
    with lab.spawn(SWITCH, argv, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as qemu:

        def monitor(command):
            assert qemu.poll() is None, "the guest has ended"
            qemu.stdin.write(f"{command}\n".encode())
            qemu.stdin.flush()

        try:
            yield monitor
        finally:
            qemu.kill()
            print((folder / "console").read_text(errors="replace")[-6000:])


def frames_from_virtual_mac(seconds, begin=lambda: None):
    """Keep asking the guest for the VIP. Return when the virtual MAC sent, by switch port."""
    seen = {}
    with call_in(
        namespace_of(SWITCH),
        lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL)),
    ) as sniffer:
        began = time.monotonic()
        ask_at = began
        begin()
        while (now := time.monotonic()) < began + seconds:
            if now >= ask_at:
                ask_at = now + 0.02
                sniffer.sendto(WHO_HAS_THE_VIP, (GUEST_PORT, 0))
            if select.select([sniffer], [], [], ask_at - now)[0]:
                frame, (port, _, kind, *_) = sniffer.recvfrom(2048)
                if frame[6:12] == VIRTUAL_MAC and kind != socket.PACKET_OUTGOING:
                    seen.setdefault(port, []).append(time.monotonic() - began)
    return seen


def test_a_resumed_guest_yields_and_its_successor_announces_again(tmp_path):
    with own_lab(tmp_path, SETTINGS, without=frozenset({"sync"})) as lab:
        cluster = Site(lab)

        def history():
            return cluster.execute("gw2", BIN / "hafwctl", "cluster", "history")[1]

        wait_for(history, lambda: "no previous holder" in history(), 20)
        first_epoch = cluster.epoch(cluster.active())
        lab.silence("gw1")
        lab.power_off("gw1")
        lab.silence("gw2")
        with guest(lab, tmp_path) as monitor:

            def guest_is_active():
                monitor("info status")
                return cluster.epoch("wit") > first_epoch

            def gw2_votes():
                return all(peer.alive and peer.votes for peer in cluster.leased("wit").peers)

            wait_for("the guest is ACTIVE", guest_is_active, BOOT_S)
            lab.heal("gw2")
            wait_for("gw2 votes", gw2_votes, 60)
            assert GUEST_PORT in frames_from_virtual_mac(2)

            monitor("stop")
            stopped = time.monotonic()
            wait_for("gw2 takes over", lambda: cluster.announces("gw2"), 4 * LEASE_S)
            time.sleep(BURST_S + 1)  # The takeover's own announcements end.
            paused_s = time.monotonic() - stopped
            seen = frames_from_virtual_mac(LEASE_S, lambda: monitor("cont"))
            overlap_s = max(seen.get(GUEST_PORT, [0]))
            print(f"paused for {paused_s:.2f} s; the guest answered for {overlap_s:.3f} s")
            assert overlap_s < LEASE_S / 2, "the guest has used the rest of its lease"
            assert max(seen["gw2-lan0"]) > overlap_s
            assert cluster.announces("gw2")

            stall = wait_for(history, lambda: re.search(r"gw1 stalled for (\d+)", history()), 20)
            print(stall.string)
            assert int(stall[1]) / 1000 == pytest.approx(paused_s, abs=2)
