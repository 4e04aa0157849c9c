"""The system under hafw on each machine of `test_debian_13`, and what must hold of its boot."""

import re
import shlex
from ipaddress import ip_interface

from ruamel.yaml import YAML

from cluster.lease.move_budget import WINDOW_VARIABLE
from tests.support.waiting import wait_for
from tests.vm.machines import BOOT_S, BUILD

ROOT = BUILD.parent
LAB = ROOT / "hafw/lab/cluster.yaml"
WITH_IFUPDOWN, WITH_CLOUD_INIT = "gw1", "gw2"
VLANS = {"lan0": 10, "wan0": 20}
NOT_AWAITED = "[Link]\nRequiredForOnline=no\n"
"""cloud-init waits until the network is online, and these devices never get an address."""
BOND = {
    "10-bond0.netdev": """\
[NetDev]
Name=bond0
Kind=bond
[Bond]
Mode=active-backup
MIIMonitorSec=100ms
""",
    "10-members.network": "[Match]\nName=eth1 eth2\n[Network]\nBond=bond0\n" + NOT_AWAITED,
    "10-bond0.network": """\
[Match]
Name=bond0
[Network]
VLAN=lan0
VLAN=wan0
LinkLocalAddressing=no
"""
    + NOT_AWAITED,
    "10-lan0.netdev": "[NetDev]\nName=lan0\nKind=vlan\n[VLAN]\nId=10\n",
    "10-wan0.netdev": "[NetDev]\nName=wan0\nKind=vlan\n[VLAN]\nId=20\n",
}
IFUPDOWN_BOND = """\
auto bond0
iface bond0 inet manual
  pre-up ip link add bond0 type bond mode active-backup miimon 100
  pre-up ip link set bond0 addrgenmode none
  pre-up ip link set eth1 master bond0
  pre-up ip link set eth2 master bond0
  post-down ip link delete bond0
"""
CLOUD_INIT = {
    # The seed is a local directory, and no other data source is tried.
    "/etc/cloud/cloud.cfg.d/99-lab.cfg": """\
datasource_list: [NoCloud]
network: {config: disabled}
cloud_init_modules: [bootcmd]
cloud_config_modules: [runcmd]
cloud_final_modules: [scripts_user]
""",
    "/var/lib/cloud/seed/nocloud/meta-data": "instance-id: lab\n",
    "/var/lib/cloud/seed/nocloud/user-data": """\
#cloud-config
bootcmd: [touch /run/cloud-network-stage]
runcmd: [touch /run/cloud-final-stage]
""",
}
BOOT_PROBE = """\
[Unit]
Description=Record what protects the machine when its network starts
DefaultDependencies=no
After=network-pre.target
Before=network.target systemd-networkd.service networking.service
[Service]
Type=oneshot
ExecStart=sh -c '{ cat /proc/sys/net/ipv4/ip_forward; nft list tables; } >/run/boot-probe'
[Install]
WantedBy=multi-user.target
"""
FORWARD_AT_BOOT = "echo net.ipv4.ip_forward=1 >/etc/sysctl.d/90-router.conf"
ALL_MACHINES = {
    "/etc/dpkg/dpkg.cfg.d/lab": "force-unsafe-io\n",
    # Polling a booting machine leaves connections without a login, which sshd would punish.
    "/etc/ssh/sshd_config.d/lab.conf": "PerSourcePenalties no\n",
    "/etc/systemd/system/hafwd.service.d/lab.conf": (
        f"[Service]\nEnvironment={WINDOW_VARIABLE}=0\n"
    ),
}
FIND_WEBD = "pgrep -f '[h]afw.node.web.server.daemon'"
"""hafw-webd ends with its hafwd, and so has no pid file."""
ROOTS_POWER = 1 << 1 | 1 << 7 | 1 << 19 | 1 << 21
"""CAP_DAC_OVERRIDE, CAP_SETUID, CAP_SYS_PTRACE and CAP_SYS_ADMIN."""


def places(node):
    """Device and addresses, as Vagrant takes them from the same file."""
    found = YAML(typ="safe").load(LAB.read_text())["nodes"][node]
    for place in (*found.get("segments", {}).values(), *found["links"].values()):
        yield place["device"], place.get("addresses") or [place["address"]]


def networkd_files(addresses):
    files = dict(BOND)
    for device in VLANS:
        lines = [
            f"[Match]\nName={device}\n[Network]",
            *(f"Address={a}" for a in addresses[device]),
        ]
        files[f"10-{device}.network"] = "\n".join(lines) + "\n"
    return {f"/etc/systemd/network/{name}": text for name, text in files.items()}


def ifupdown_files(addresses):
    """eth0 stays with systemd-networkd, so that both gateways have the same routes there."""
    lines = []
    for device, own in addresses.items():
        lines.append(f"auto {device}")
        for address in own:
            family = "inet" if ip_interface(address).version == 4 else "inet6"
            lines += [f"iface {device} {family} static", f"  address {address}"]
            if family == "inet6":
                lines.append("  dad-attempts 0")
            if address == own[0] and device in VLANS:
                vlan = f"link bond0 name {device} type vlan id {VLANS[device]}"
                lines.append(f"  pre-up ip link add {vlan}")
    return {"/etc/network/interfaces": IFUPDOWN_BOND + "\n".join(lines) + "\n"}


def prepare(machine, key):
    """Give a new machine its name and its network, in one login."""
    addresses = dict(places(machine.name))
    files = ALL_MACHINES | {"/tmp/prepare": (ROOT / "vagrant/prepare").read_text()}
    links = [
        [device, mac, *(() if machine.name == WITH_IFUPDOWN else addresses[device])]
        for device, mac in zip(("sync0", "sync1"), machine.macs[-2:], strict=True)
    ]
    public = key.with_suffix(".pub").read_text().strip()
    commands = [
        shlex.join(["bash", "/tmp/prepare", machine.name, public, *map(" ".join, links)]),
    ]
    if machine.name == WITH_IFUPDOWN:
        files |= ifupdown_files(addresses)
        commands += [
            "rm /etc/systemd/network/10-sync?.network",  # The .link files name the devices.
            "systemctl restart systemd-networkd",
            "systemctl enable --now networking",
        ]
    if machine.name == WITH_CLOUD_INIT:
        files |= networkd_files(addresses) | CLOUD_INIT
        commands.append("rm /etc/cloud/cloud-init.disabled")  # It runs from the next boot on.
    if machine.name in (WITH_IFUPDOWN, WITH_CLOUD_INIT):
        files["/etc/systemd/system/boot-probe.service"] = BOOT_PROBE
        commands.append("systemctl enable --no-reload boot-probe")
    writes = [
        f"mkdir -p {name.rpartition('/')[0]}; printf %s {shlex.quote(text)} >{name}"
        for name, text in files.items()
    ]
    script = "\n".join(["set -e", *writes, *commands, "systemctl reload ssh", "echo prepared"])

    def is_prepared():
        """Return False if sshd has dropped the login, as it may until it has `ALL_MACHINES`."""
        machine.wait_up()
        said = machine.run(script, codes=(0, 255))
        assert said.endswith("prepared\n") or "kex_exchange_identification" in said, said
        return said.endswith("prepared\n")

    wait_for(f"{machine.name} accepts a login", is_prepared, BOOT_S)
    machine.wait_up()  # sshd restarts, and so may the interface that leads to it.


# ---- checks -------------------------------------------------------------------------------------


def check_boot(machine):
    """The gateway has booted with `FORWARD_AT_BOOT`, and its policy is in force."""
    journal = machine.run("journalctl --boot --output=cat _PID=1")
    assert "Started hafwd.service" in journal
    assert "ordering cycle" not in journal
    assert machine.run("cat /run/boot-probe") == "0\ntable inet hafw_boot\n"
    assert "hafw_boot" not in machine.run("systemctl is-active hafw-boot && nft list tables")


def check_hafwd_stopped_first(machine):
    """The gateway with ifupdown has been rebooted."""
    journal = machine.run("journalctl --boot=-1 --output=cat _PID=1")
    shutdown = journal.rpartition("Started hafwd.service")[2]
    events = re.findall(r"Stopped hafwd.service|Stopping networking.service", shutdown)
    assert events == ["Stopped hafwd.service", "Stopping networking.service"], shutdown
    assert "hafwd.service: Failed" not in shutdown


def check_cloud_init(machine):
    stages = "test -e /run/cloud-network-stage && test -e /run/cloud-final-stage"
    wait_for("cloud-init has finished", lambda: machine.answers(stages), BOOT_S)
    assert machine.run("cat /run/cloud-init/cloud-id") == "nocloud\n"


def check_privileges(machine, daemons):
    users = set()
    for daemon in daemons:
        pid = FIND_WEBD if daemon == "webd" else f"cat /run/hafw/{machine.name}/{daemon}.pid"
        status = machine.run(f"cat /proc/$({pid})/status")
        fields = dict(re.findall(r"(?m)^(\w+):\s*(.*)$", status))
        (uid,) = set(fields["Uid"].split())
        assert uid not in {"0", "65534", *users}, daemon
        assert int(fields["CapPrm"], 16) & ROOTS_POWER == 0, daemon
        assert fields["NoNewPrivs"] == "1", daemon
        users.add(uid)


def check_rival(machine):
    """Start a stand-in for keepalived, as its package would. hafwd must stay the same process."""
    pid = "systemctl show --value --property=MainPID hafwd"
    rival = "systemd-run --quiet --unit=keepalived sleep infinity"
    before, after = machine.run(f"{pid} && {rival} && {pid} && systemctl stop keepalived").split()
    assert before == after != "0"
