"""Test the checks of `hafwctl doctor` for settings that all network namespaces share.

Each test runs in a thread whose /proc, /sys, /etc and /run are plain files. They describe a
machine with 5 CPUs and a network card with 4 queues below a bond.
"""

import ctypes
import errno
import os
import re
import shlex
from concurrent.futures import ThreadPoolExecutor
from functools import partial, wraps
from pathlib import Path

import pytest
from click.testing import CliRunner

from hafw.base.errors import StateError
from hafw.cli.doctor.command import diagnose
from hafw.cli.main import cli
from hafw.cli.scope import Scope
from hafw.kernel.features import FeatureProbes, missing_features
from hafw.tools.doctor import cards, conntrack, runner, system
from hafw.tools.doctor.findings import SYSCTL_FILE, read, select_checks
from tests.support.doctor import found, is_found_and_cured, shell
from tests.support.own_lab import FOLDER

pytestmark = pytest.mark.integration

NEW_MOUNTS_AND_NETWORK = 0x40020000
CT, NET = "/proc/sys/net/netfilter/nf_conntrack", "/proc/thread-self/net"
CARD, CLOCK = "/sys/class/net/eth0", "/sys/devices/system/clocksource/clocksource0"
WANTS = "/etc/systemd/system/multi-user.target.wants"
MACHINE = f"""
put() {{ mkdir -p ${{1%/*}}; echo "$2" >$1; }}
mount --make-rprivate /
mount -nt tmpfs made /run; mkdir /run/proc; mount -n --rbind /proc /run/proc
ip address add 203.0.113.1/25 dev lo
for folder in /sys /etc /proc; do mount -nt tmpfs made $folder; done
mkdir -p {NET}/stat {WANTS} /etc/sysctl.d /etc/modules-load.d /run/systemd/system
ln -s /run/proc/self /run/proc/net /proc
put /proc/meminfo 'MemTotal: 4194304 kB'
put /sys/kernel/btf/vmlinux
put {CT}_count 1000; put {CT}_max 262144; put {CT}_buckets 262144
put /proc/sys/net/core/netdev_max_backlog 1000; put /proc/sys/net/core/bpf_jit_enable 1
put /proc/sys/net/ipv6/neigh/default/gc_thresh2 512
put /proc/sys/net/ipv6/neigh/default/gc_thresh3 1024
put {CLOCK}/current_clocksource tsc; put {CLOCK}/available_clocksource 'tsc hpet'
put /etc/sysctl.conf '#net.ipv4.ip_forward=1\nnet.ipv4.conf.all.rp_filter = 0'
put /run/chrony/chronyd.pid 1; put /etc/chrony/chrony.conf 'confdir /etc/chrony/conf.d'
put /etc/chrony/conf.d/slew.conf 'maxslewrate 5000'
put /sys/class/net/lan0/lower_bond0; put /sys/class/net/bond0/lower_eth0
for n in 0 1 2 3; do
  put {CARD}/queues/rx-$n/rps_cpus 00; put {CARD}/queues/tx-$n/xps_cpus 0$((1 << n))
  put {CARD}/device/msi_irqs/4$n; put /proc/irq/4$n/eth0-TxRx-$n
  put /proc/irq/4$n/smp_affinity_list $n
  ln -s smp_affinity_list /proc/irq/4$n/effective_affinity_list
done
put /run/card 'Combined: 16\nCombined: 4\ngeneric-receive-offload: on\nlarge-receive-offload: off
rx-checksumming: off [fixed]'
put /run/bin/ethtool '#!/bin/sh
case "$1 $3" in
  "-K gro") sed -i "/^generic/s/ .*/ $4/" /run/card;;
  "-K lro") sed -i "/^large/s/ .*/ $4/" /run/card;;
  "-L combined") sed -i "2s/ .*/ $4/" /run/card;;
  "--set-priv-flags disable-source-pruning") sed -i "/^$3/s/ .*/ $4/" /run/card;;
  *) cat /run/card;;
esac'
put /run/bin/systemctl '#!/bin/sh\n[ $1 != disable ] || rm {WANTS}/$2.service'
chmod +x /run/bin/*
"""
FULL = f"echo 262144 | tee {CT}_count {CT}_max"
ONE_CPU = "echo 0 | tee /proc/irq/*/smp_affinity_list"
ONE_QUEUE = f"rm -rf {CARD}/queues/rx-[123]; echo 0 >{CARD}/queues/rx-0/rps_cpus"
MISTAKES = {
    "full table": (FULL, "table-full", "fix"),
    "more than the memory": (f"echo 8000000 >{CT}_max; echo 2000000 >{CT}_buckets",
                             "table-memory", "typed"),
    "few buckets": (f"echo 4096 >{CT}_buckets", "buckets", "typed"),
    "empty buckets": (f"echo 16777216 >{CT}_buckets", "buckets", "typed"),
    "neighbours": (f"echo 'entries\n000001f0' >{NET}/stat/ndisc_cache; "
                   "sysctl -w net.ipv6.neigh.default.gc_thresh2=512", "neighbours", "fix"),
    "backlog": (f"echo 0ba2c036 000004d2 >{NET}/softnet_stat; "
                "sysctl -w net.core.netdev_max_backlog=1000", "backlog", "fix"),
    "no JIT": ("sysctl -w net.core.bpf_jit_enable=0", "jit", "typed"),
    "forwards at boot": ("echo net.ipv4.ip_forward=1 >>/etc/sysctl.conf", "sysctl-file", "typed"),
    "hardening": ("echo '\r\n-net/ipv4/conf/all/rp_filter = 1\r' >'/etc/sysctl.d/a b.conf'",
                  "sysctl-file", "typed"),
    "interrupts": (ONE_CPU, "interrupts", "fix"),
    "no RPS": (ONE_QUEUE, "rps", "fix"),
    "RPS to one CPU": (f"echo 02 | tee {CARD}/queues/*/rps_cpus", "rps", "fix"),
    "unused queues": ("ethtool -L eth0 combined 1", "queues", "typed"),
    "LRO": ("ethtool -K eth0 lro on", "lro", "typed"),
    "source pruning": (f"ln -s /sys/bus/pci/drivers/i40e {CARD}/device/driver; "
                       "echo 'disable-source-pruning: off' >>/run/card",
                       "source-pruning", "typed"),
    "no GRO": ("ethtool -K eth0 gro off", "gro", "fix"),
    "slow clock": (f"echo hpet >{CLOCK}/current_clocksource", "clocksource", "typed"),
    "chrony's default": ("rm /etc/chrony/conf.d/slew.conf", "chrony", "typed"),
    "timesyncd polls often": ("mkdir -p /run/systemd/timesync /etc/systemd/timesyncd.conf.d; "
                              "echo 'PollIntervalMinSec = 4min 16s' "
                              ">/etc/systemd/timesyncd.conf.d/own.conf", "timesyncd", "typed"),
    "nftables.service": (f"ln -s /nowhere {WANTS}/nftables.service", "service", "typed"),
}  # fmt: skip


def on_a_made_machine(test):
    def there(**given):
        assert ctypes.CDLL(None).unshare(NEW_MOUNTS_AND_NETWORK) == 0
        shell(MACHINE)
        test(**given)

    @wraps(test)
    def in_a_thread(**given):
        with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(1) as pool:
            patch.setenv("PATH", f"/run/bin:{os.environ['PATH']}")
            patch.setattr(conntrack, "WATCH_S", 0.001)
            patch.setattr(cards, "usable_cpus", lambda: frozenset(range(5)))
            patch.setattr(runner, "_FIRST_PID_NAMESPACE", os.stat("/proc/self/ns/pid").st_ino)
            patch.setattr(runner, "_CONTAINER_MARKERS", ("/run/systemd/container",))
            pool.submit(there, **given).result()

    return in_a_thread


def look(node="gw1", fix=False):
    scope = Scope([node], FOLDER / "cluster.yaml")
    return diagnose(scope, select_checks(skip=["status", "keys", "interface"]), fix=fix)


@pytest.mark.parametrize("mistake", MISTAKES)
@on_a_made_machine
def test_a_mistake_is_found_and_cured(mistake):
    is_found_and_cured(look, *MISTAKES[mistake])


@on_a_made_machine
def test_source_pruning_without_a_setting_is_named_but_no_finding():
    assert "source pruning" not in str(look()["subjects"])
    shell(f"ln -s /sys/bus/pci/drivers/ice {CARD}/device/driver")
    document = look()
    assert document["healthy"]
    assert "its driver ice has no setting" in str(document["subjects"])


@on_a_made_machine
def test_a_hypervisor_gets_advice_but_no_finding():
    assert "VMware" not in str(look()["subjects"])
    shell("mkdir -p /sys/class/dmi/id; echo 'VMware, Inc.' >/sys/class/dmi/id/sys_vendor")
    document = look()
    assert document["healthy"]
    for advice in ("VMware", "Forged transmits"):
        assert advice in str(document["subjects"])
    assert "lease_ms" not in str(document["subjects"])


@on_a_made_machine
def test_fixes_are_there_again_after_a_boot():
    mistakes = (FULL, ONE_CPU, "ethtool -K eth0 gro off")
    for mistake in mistakes:
        shell(mistake)
        look(fix=True)
    shell("\n".join(mistakes))
    assert found(look()) == ["table-full", "interrupts", "gro"]
    assert read("/etc/modules-load.d/hafw.conf") == "nf_conntrack"
    shell(f"sysctl -p {SYSCTL_FILE}")
    unit = read("/etc/systemd/system/hafwd.service.wants/hafw-doctor.service")
    program, *words = shlex.split(re.search("ExecStart=(.*)", unit)[1])
    done = CliRunner().invoke(cli, words, env={"HAFW_CONFIG": str(FOLDER / "cluster.yaml")})
    assert Path(program).exists()
    assert (done.exit_code, found(look())) == (0, []), done.output


@pytest.mark.parametrize(
    "sign", ["touch /run/systemd/container", "rm /proc/sys/net/core/netdev_max_backlog"]
)
@on_a_made_machine
def test_a_guest_leaves_its_host_alone(sign, monkeypatch):
    monkeypatch.setattr(runner, "mount_private_sysfs", lambda: None)
    shell(f"{sign}; {FULL}; {ONE_CPU}; ethtool -K eth0 gro off")
    before = shell("grep -r . /etc /proc/sys /proc/irq")
    document = look(fix=True)
    assert shell("grep -r . /etc /proc/sys /proc/irq") == before
    assert found(document) == ["table-full"]
    assert [row["check"] for row in document["host"] + document["fixes"]] == ["interrupts", "gro"]


@on_a_made_machine
def test_steering_spares_the_lease_loop_and_isolated_cpus():
    shell(f"{ONE_QUEUE}; cd /sys/devices/system; mkdir cpu; echo 1 >cpu/isolated")
    look(fix=True)
    assert int(read(f"{CARD}/queues/rx-0/rps_cpus"), 16) == 0b01101
    assert cards.mask_of([0, 32, 65]) == "2,00000001,00000001"


@on_a_made_machine
def test_a_fix_that_fails_says_so_and_is_not_kept():
    shell(f"{ONE_QUEUE}; mount -no remount,ro made /sys")
    shell("ethtool -K eth0 gro off; sed -i /gro/d /run/bin/ethtool")
    document = look(fix=True)
    refused, idle = (row["error"] for row in document["fixes"])
    assert ("rps_cpus" in refused, idle) == (True, "it had no effect")
    assert found(document) == ["rps", "gro"]
    assert not runner.UNIT.exists()


@on_a_made_machine
def test_it_is_not_done_for_another_node():
    with pytest.raises(StateError, match="none of the addresses of gw2"):
        look("gw2", fix=True)


@on_a_made_machine
def test_a_missing_module_is_named(monkeypatch):
    probes = FeatureProbes(netlink=lambda protocol, *_: 0 if protocol else errno.EOPNOTSUPP)
    monkeypatch.setattr(system, "missing_features", partial(missing_features, probes=probes))
    assert [row["commands"] for row in look()["findings"]] == [["modprobe macvlan"]]


@pytest.mark.parametrize(
    ("table", "words", "safe"),
    [
        ({"count": 60_000, "growth_per_s": 100}, "full in 7 min", True),
        ({"peak": 90_000}, "has reached 90%", True),
        ({"evicts": True}, "is full.", True),
        ({"peak": 90_000, "memory_bytes": 128 << 20}, "has reached 90%", False),
        ({"limit": 0}, "has no limit", False),
    ],
)
def test_the_table_beside_its_peak_and_growth(table, words, safe):
    usual = {"count": 9, "peak": 60_000, "limit": 10**5, "buckets": 10**5, "memory_bytes": 1 << 32}
    said = conntrack.check_usage(conntrack.ConntrackUsage(**usual | table))
    (finding,) = (each for each in said if not isinstance(each, str))
    assert (words in finding.problem, finding.safe) == (True, safe)
