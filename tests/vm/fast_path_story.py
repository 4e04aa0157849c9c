"""Check the fast path on VLANs on bonds, with ESP and cake. `test_fast_path` runs this."""

import platform
import tempfile
from pathlib import Path
from random import Random

from tests.bench.forward import connect_by_veth
from tests.bench.harness import run_ip
from tests.support.fast_path_checks import (
    WAYS,
    check_true_reset,
    compare_drawn_packets,
    compare_forged_segments,
)
from tests.support.fast_path_comparison import Comparison
from tests.support.fast_path_machines import PARTS, Part, drawn_machine
from tests.support.frame_gateway import frame_gateway


def connect_by_vlan_on_bond(host, gateway, device):
    port, bond = f"port-{device}", f"bond-{device}"
    connect_by_veth(host, gateway, port)
    run_ip(host, f"link set {port} up", f"link add {device} link {port} type vlan id 7")
    run_ip(
        gateway,
        f"link add {bond} type bond mode active-backup",
        f"link set {port} master {bond}",
        f"link set {bond} up",
        f"link add {device} link {bond} type vlan id 7",
    )


def compare_machines(comparison):
    below = Part("tc qdisc add dev port-wan0 root cake nat", "nat on port-wan0")
    for name, part in (PARTS | {"cake-below": below}).items():
        went_fast = comparison.compare_machine([part], Random(name))
        print(f"{name}: no difference, {'fast' if went_fast else 'slow'}")
    for gateway in comparison.gateways:
        gateway.run("tc qdisc del dev port-wan0 root")
        gateway.tend()


def compare_drawn_machines_and_resets(comparison):
    for seed in range(12):
        rng = Random(seed)
        went_fast = comparison.compare_machine(drawn_machine(rng), rng)
        print(f"seed {seed}: no difference, {'fast' if went_fast else 'slow'}")
    for version in (4, 6):
        for octets in (50 << 20, 3 << 30):
            comparison.compare_resets(version, octets, Random(version))


def main():
    with (
        tempfile.TemporaryDirectory() as name,
        frame_gateway(Path(name), 0, fast=True, connect=connect_by_vlan_on_bond) as fast,
        frame_gateway(Path(name), 1, fast=False, connect=connect_by_vlan_on_bond) as slow,
    ):
        compare_drawn_packets((fast, slow), seed=1)
        print(f"Linux {platform.release()}: the same frames come out")
        for version in (4, 6):
            for way in WAYS:
                compare_forged_segments((fast, slow), version, way)
            check_true_reset(fast, version, 3 << 30)
            print(f"IPv{version}: forged segments are dropped, and a true RST passes")
        comparison = Comparison(fast, slow)
        compare_machines(comparison)
        compare_drawn_machines_and_resets(comparison)
        fast.testbed.forget_flows()
        assert fast.fast_path.programs.tuples == 0


if __name__ == "__main__":
    main()
