"""Three Debian 13 machines with systemd and Debian's kernel, a node each: `make vm-test`.

One story, told in order.

The gateways' segments are VLANs on a bond of two devices. The client and the server live in
namespaces of the witness. Everything is provisioned by what Vagrant runs, and at the end once more
by what the install page says.
"""

import re
import shlex
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import msgspec
import pytest
from ruamel.yaml import YAML

from hafw.config.load import load_cluster
from hafw.lab.probes import plan
from hafw.lab.probes.record import lost_reason, progressed
from hafw.lab.probes.tcp import SEND_BUFFER_BYTES
from tests.integration.waiting import wait_for
from tests.vm.machines import BOOT_S, BUILD, SECOND_S, Machine, make_key, make_network

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]
ROOT = BUILD.parent
LAB = ROOT / "hafw/lab/cluster.yaml"
KINDS = frozenset(
    {"snat icmp", "snat tcp-echo", "snat tcp-idle", "snat tcp-down", "dnat tcp-echo"}
)
OCTETS_S = 20_000
FLOWS_S = 60 + SECOND_S * SEND_BUFFER_BYTES / OCTETS_S
"""A stream has gone on once all that it had written has arrived: a full buffer, at its pace."""
plan.ASK_S = 60.0
"""Agents answer after a login and a start of Python, which take long in emulation."""
ACCOUNTING = "\naccounting: {folder: /var/log/hafw}\n"
HEALTHY_S = 600
POLL_S = 5
"""A question costs an emulated machine ten seconds."""
VIRTUAL_MAC = "00:00:5e:00:01:01"
PACKAGE, NEWER = BUILD / "vm/hafw.deb", BUILD / "vm/newer.deb"
"""Made by `package`."""


def places(node):
    """Device and addresses, as Vagrant takes them from the same file."""
    found = YAML(typ="safe").load(LAB.read_text())["nodes"][node]
    for place in (*found.get("segments", {}).values(), *found["links"].values()):
        yield place["device"], place.get("addresses") or [place["address"]]


SLOW = "lease: {heartbeat_ms: 200, lease_ms: 1000}\nsync: {beacon_ms: 200}\n"
"""Ten times the defaults."""
BOND = {
    "10-bond0.netdev": """\
[NetDev]
Name=bond0
Kind=bond
[Bond]
Mode=active-backup
MIIMonitorSec=100ms
""",
    "10-members.network": "[Match]\nName=eth1 eth2\n[Network]\nBond=bond0\n",
    "10-bond0.network": """\
[Match]
Name=bond0
[Network]
VLAN=lan0
VLAN=wan0
LinkLocalAddressing=no
""",
    "10-lan0.netdev": "[NetDev]\nName=lan0\nKind=vlan\n[VLAN]\nId=10\n",
    "10-wan0.netdev": "[NetDev]\nName=wan0\nKind=vlan\n[VLAN]\nId=20\n",
}


def put_vlans_on_a_bond(machine):
    for name, text in BOND.items():
        machine.write(f"/etc/systemd/network/{name}", text)
    for device, addresses in places(machine.name):
        if device in ("lan0", "wan0"):
            lines = [f"[Match]\nName={device}\n[Network]", *(f"Address={a}" for a in addresses)]
            machine.write(f"/etc/systemd/network/10-{device}.network", "\n".join(lines) + "\n")


HOSTS = """\
ip link set eth1 up
for host in "client lan0 10 192.0.2 2001:db8:1:" "server wan0 20 198.51.100 2001:db8:2:"; do
  read -r name device vlan v4 v6 <<<"$host"
  ip netns add $name
  ip link add link eth1 name $device type vlan id $vlan
  ip link set $device netns $name
  ip -n $name link set lo up
  ip -n $name link set $device up
  for number in 10 20; do
    ip -n $name address add $v4.$number/24 dev $device
    ip -n $name address add $v6:$number/64 dev $device nodad
  done
  ip -n $name route add default via $v4.254
  ip -n $name route add default via $v6:fe
done
"""


def on_all(machines, do, *args, **more):
    """At the same time."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda machine: do(machine, *args, **more), machines.values()))


@contextmanager
def running_machines(folder):
    key = make_key(folder)
    for name in ("trunk", "sync0", "sync1"):
        make_network(name)
    made = {
        name: Machine(folder, key, name, number, [*trunks, "sync0", "sync1"])
        for number, (name, trunks) in enumerate(
            {"gw1": ["trunk", "trunk"], "gw2": ["trunk", "trunk"], "wit": ["trunk"]}.items(), 1
        )
    }
    for machine in made.values():
        machine.start()

    def prepare(machine):
        machine.wait_up()
        machine.run(f"hostnamectl set-hostname {machine.name}")
        if machine.name != "wit":
            put_vlans_on_a_bond(machine)
        addresses = dict(places(machine.name))
        devices = zip(("sync0", "sync1"), machine.macs[-2:], strict=True)
        lines = [f"{device} {mac} {' '.join(addresses[device])}" for device, mac in devices]
        machine.write("/tmp/prepare", (ROOT / "vagrant/prepare").read_text())
        public = key.with_suffix(".pub").read_text().strip()
        machine.run(shlex.join(["bash", "/tmp/prepare", public, *lines]))

    on_all(made, prepare)
    made["wit"].run(f"bash -euc {shlex.quote(HOSTS)}")
    made["gw1"].write("/tmp/between-nodes", key.read_bytes())
    yield made
    for machine in made.values():
        machine.cut()


@pytest.fixture(scope="module")
def machines(tmp_path_factory):
    with running_machines(tmp_path_factory.mktemp("machines")) as made:
        yield made


def wait_healthy(machines):
    def wait(machine):
        status = ""

        def is_healthy():
            nonlocal status
            time.sleep(POLL_S)
            status = machine.run("hafwctl status && echo WELL", codes=(0, 1, 3))
            return status.endswith("WELL\n")

        wait_for(lambda: status, is_healthy, HEALTHY_S)

    on_all(machines, wait)


def active(machines):
    """Whose port the switch knows the virtual MAC behind. It forgets what is behind a dead one."""
    told = subprocess.run(["bridge", "fdb"], stdout=subprocess.PIPE, text=True, check=True).stdout
    found = re.search(rf"{VIRTUAL_MAC} dev (gw\d)-", told)
    return found and machines[found[1]]


def standby(machines):
    return machines["gw2" if active(machines).name == "gw1" else "gw1"]


@contextmanager
def living_flows(machines, capsys, what):
    """Through both translations, in both families. Each has to live on."""
    wit = machines["wit"]

    def spawn(host, argv, options):
        inside = ["ip", "netns", "exec", host, "/usr/lib/hafw/bin/python3", *argv[1:]]
        return wit.start_command(shlex.join(inside), **options)

    addresses = plan.lab_addresses(load_cluster(LAB))
    probes = tuple(
        msgspec.structs.replace(
            probe,
            spec=msgspec.structs.replace(probe.spec, interval_ms=10 * probe.spec.interval_ms),
        )
        for probe in plan.plan_probes(addresses, octets_s=OCTETS_S, kinds=KINDS)
    )
    flows = plan.ProbeSet(spawn, addresses, probes)

    def all_went_on(before):
        time.sleep(1)  # Questions take the CPU that the flows need.
        flows.exchange()
        now = flows.snapshot()
        return all(
            flow in before.flows and progressed(before.flows[flow], report, exchanges=5)
            for flow, report in now.flows.items()
        )

    def reasons(before):
        now = flows.snapshot()
        return {
            probe.name: reason
            for probe in flows.probes
            if (
                reason := lost_reason(
                    before.flows[probe.spec.flow],
                    now.flows[probe.spec.flow],
                    exchanges=5,
                    bound_s=FLOWS_S,
                )
            )
        }

    try:
        flows.start()
        first = flows.snapshot()
        wait_for(lambda: f"flows begin: {reasons(first)}", lambda: all_went_on(first), FLOWS_S)
        flows.forget()
        yield
        before = flows.snapshot()
        wait_for(lambda: f"flows go on: {reasons(before)}", lambda: all_went_on(before), FLOWS_S)
        after = flows.snapshot()
        gaps = [
            end - start
            for probe in flows.probes
            if "icmp" in probe.name
            for start, end in after.flows[probe.spec.flow].gaps
        ]
        with capsys.disabled():
            print(f"\n{what}: longest gap {max(gaps, default=0) / 1e6:.0f} ms")
    finally:
        flows.close()


def test_vagrants_provisioning_makes_a_cluster(machines):
    gw1 = machines["gw1"]
    for file in ("hafw/lab/cluster.yaml", "hafw/lab/policy.yaml", "vagrant/cluster"):
        gw1.write(f"/hafw/{file}", (ROOT / file).read_text())
    gw1.write("/etc/hafw/cluster.yaml", LAB.read_text() + SLOW + ACCOUNTING)
    gw1.write("/root/hafw.deb", PACKAGE.read_bytes())
    gw1.run("bash /hafw/vagrant/cluster /root/hafw.deb")
    wait_healthy(machines)


def test_a_new_rule_shows_in_metrics_and_accounting(machines, capsys):
    """Within what the unit allows hafwd."""
    holder = active(machines)
    rule = "\nrules:\n  - {from: lan, to: wan, action: accept, comment: new}\n"
    policy = holder.run("cat /etc/hafw/policy.yaml")  # It lets ssh in.
    holder.write("/etc/hafw/policy.yaml", policy.replace("\nrules:\n", rule))
    assert "ssh" not in holder.run("hafwctl policy apply /etc/hafw/policy.yaml")
    holder.write("/root/no-ssh.yaml", LAB.with_name("policy.yaml").read_text())
    assert "no new ssh login from 10.0.2.2" in holder.run("hafwctl policy check /root/no-ssh.yaml")
    machines["wit"].run("ip netns exec client bash -c 'echo >/dev/udp/198.51.100.10/9'")
    holder.run("conntrack -D -p udp --dport 9")
    scrape = (
        r"exec 3<>/dev/tcp/127.0.0.1/7414; printf 'GET /metrics HTTP/1.0\r\n\r\n' >&3; cat <&3"
    )
    for question in (
        f"""{scrape} | grep 'rule="new"}} 1$'""",
        """grep '"rule":"new"' /var/log/hafw/*.flows.jsonl""",
    ):
        wait_for(question, partial(holder.answers, question), 120)
    with capsys.disabled():
        print(said := holder.run("hafwctl doctor", codes=(0, 1)))
    assert "FAILURE" not in said
    wait_healthy(machines)


def move(machines):
    active(machines).run(f"hafwctl group move main {standby(machines).name} --yes")


def pull_a_cable(machines):
    """Of the bond's device that is in use."""
    holder = active(machines)
    slave = holder.run("cat /sys/class/net/bond0/bonding/active_slave").strip()
    holder.plug({"eth1": 0, "eth2": 1}[slave], on=False)


def configure_the_network_again(machines):
    active(machines).run("networkctl reload && networkctl reconfigure lan0 wan0 sync0 sync1")


def upgrade(machines):
    """As docs/operating/upgrade.md says, with ten times the patience."""
    on_all(machines, Machine.write, "/root/newer.deb", NEWER.read_bytes())
    on_all(machines, Machine.run, "apt-get install -y /root/newer.deb")
    on_all(machines, Machine.run, "hafwctl check /etc/hafw/cluster.yaml")
    for machine in (standby(machines), active(machines)):
        machine.run(f"hafwctl node drain {machine.name} --why upgrade --yes")
        machine.run("systemctl restart hafwd")
        machine.run(f"hafwctl node online {machine.name} --wait 300")
    machines["wit"].run("systemctl restart hafwd")


def restart(machine):
    """It answers for a while yet."""
    machine.run("touch /run/old-boot && systemctl reboot", codes=(0, 255))
    wait_for(f"{machine.name} is back", lambda: machine.answers("! test -e /run/old-boot"), BOOT_S)


def reboot(machines):
    restart(active(machines))


def cut_the_power(machines):
    holder = active(machines)
    holder.cut()
    wait_for("another takes over", lambda: active(machines) not in (holder, None), 60)
    holder.start()
    holder.wait_up()


@pytest.mark.parametrize(
    "event",
    [move, pull_a_cable, configure_the_network_again, upgrade, reboot, cut_the_power],
    ids=lambda event: event.__name__,
)
def test_flows_survive(machines, capsys, event):
    with living_flows(machines, capsys, event.__name__):
        event(machines)
    wait_healthy(machines)


def test_a_gateway_forwards_nothing_before_it_has_a_policy(machines):
    """Not even if the system says that it should."""
    machine = standby(machines)
    machine.write("/etc/sysctl.d/90-router.conf", "net.ipv4.ip_forward=1\n")
    restart(machine)

    def when(unit, what):
        return int(machine.run(f"systemctl show --value --property={what} {unit}"))

    started = when("hafwd", "ActiveEnterTimestampMonotonic")
    assert 0 < started < when("systemd-networkd", "ExecMainStartTimestampMonotonic")
    wait_healthy(machines)


def test_a_purge_leaves_nothing(machines):
    on_all(machines, Machine.run, "apt-get purge -y hafw")
    for machine in machines.values():
        assert machine.run("ls -d /etc/hafw /var/lib/hafw /run/hafw 2>/dev/null; true") == ""
        assert "hafw" not in machine.run("nft list tables; ip link; ps -e")


# ---- the install page ---------------------------------------------------------------------------


PAGE = ROOT / "docs/operating/install.md"
BUILT_BEFORE = {"make deb", "scp dist/hafw_*.deb gw1:"}
"""By `package`, and copied to all machines."""


def commands(page):
    """In its order: ``gw1# command`` of its blocks, and what its list and its table show."""
    in_block = r"^ *(?:(\w+)[#$]|\$) (.+?)(?: {2,}#.*)?$"
    in_text = r"^(?:\||- \*\*).*?`((?:systemctl|apt-get) .+?)`"
    found = re.findall(f"{in_block}|{in_text}", page.read_text(), re.MULTILINE)
    return [(name, typed or named) for name, typed, named in found]


ROLES = "--segment lan=lan0 --segment wan=wan0 --link sync0 --link sync1"
"""Else eth0 would be proposed, which has the default route, and the same address on all."""


def set_up(machines):
    """`hafwctl setup` with all else that it proposes, and what it shows for the others. Nothing
    starts yet: emulated machines need longer leases."""
    gw1 = machines["gw1"]
    typed = gw1.start_command(
        f"hafwctl setup {ROLES} --no-start", "-tt",
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    )  # fmt: skip
    typed.stdin.write("\n" * 40)
    typed.stdin.flush()
    said, other, joining = [], None, []
    for line in typed.stdout:
        said.append(line)
        if found := re.match(r"On (\w+):", line):
            other = machines[found[1]]
        elif line.startswith("hafwctl setup join"):
            command = f"{line.strip()} --no-start"
            joining.append(other.start_command(command, stdin=subprocess.DEVNULL))
            if len(joining) == 2:
                assert [process.wait() for process in joining] == [0, 0], "".join(said)
    typed.communicate()
    assert (typed.returncode, len(joining)) == (0, 2), "".join(said)
    for machine in machines.values():
        machine.run("cat >> /etc/hafw/cluster.yaml", given=SLOW)


def test_every_command_of_the_install_page_works(machines):
    for machine in machines.values():
        machine.run("systemctl enable --now nftables")  # As on many a machine that is reused.
        machine.write("/root/hafw_1_amd64.deb", PACKAGE.read_bytes())
    ran = []
    for name, command in commands(PAGE):
        ran.append(command)
        if command in BUILT_BEFORE or "TOKEN" in command:  # `set_up` types that one.
            continue
        if command == "hafwctl setup":
            set_up(machines)
            continue
        if command.startswith("hafwctl"):
            machines[name].run(command)
            continue
        words = command.replace("eth2, eth3", "sync0, sync1")
        codes = (0, 1, 2) if words.startswith("grep") else (0,)  # Debian 13 has no sysctl.conf.
        on_all(machines, Machine.run, words, codes=codes, given="y\n")
        if command == "systemctl enable --now hafwd":
            wait_healthy(machines)
    assert len(ran) == 17
