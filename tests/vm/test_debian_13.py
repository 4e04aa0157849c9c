"""Test a cluster of three Debian 13 machines with systemd and Debian's kernel (`make vm-test`).

The tests build on each other and must run in order.

The gateways' segments are VLANs on a bond of two interfaces. gw1 configures them with ifupdown,
and gw2 with systemd-networkd and cloud-init enabled. The client and the server are namespaces on
the witness. The machines are provisioned with Vagrant's scripts, and at the end once more as the
install page describes.
"""

import re
import shlex
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import pytest

from hafw.kernel.sysctl import NO_PICKUP_FILE
from tests.support.waiting import wait_for
from tests.vm import administration
from tests.vm.flows import surviving_flows
from tests.vm.machines import BOOT_S, BUILD, Machine, make_key, make_network
from tests.vm.systems import (
    FORWARD_AT_BOOT,
    LAB,
    ROOT,
    WITH_CLOUD_INIT,
    WITH_IFUPDOWN,
    check_boot,
    check_cloud_init,
    check_hafwd_stopped_first,
    check_privileges,
    check_rival,
    prepare,
)

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]
ACCOUNTING = "\naccounting: {folder: /var/log/hafw}\n"
HEALTHY_S = 600
POLL_S = 5
"""The polling interval. Each query costs an emulated machine ten seconds."""
VIRTUAL_MAC = "00:00:5e:00:01:01"
PACKAGE, NEWER = BUILD / "vm/hafw.deb", BUILD / "vm/newer.deb"
"""Made by `package`."""


SLOW = "lease: {heartbeat_ms: 200, lease_ms: 1000}\nsync: {beacon_ms: 200}\n"
"""Ten times the defaults."""
LEASE_GAP_MS = 800
"""The shortest outage if a lease has to run out: the lease less one heartbeat."""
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
    """Call `do` on all machines in parallel."""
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
    try:
        on_all(made, prepare, key)
        made["wit"].run(f"bash -euc {shlex.quote(HOSTS)}")
        made["gw1"].write("/tmp/between-nodes", key.read_bytes())
        yield made
    finally:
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
    """Return the gateway on whose port the switch has learned the virtual MAC, or None.

    The switch forgets the MACs of a dead port.
    """
    told = subprocess.run(["bridge", "fdb"], stdout=subprocess.PIPE, text=True, check=True).stdout
    found = re.search(rf"{VIRTUAL_MAC} dev (gw\d)-", told)
    return found and machines[found[1]]


def standby(machines):
    return machines["gw2" if active(machines).name == "gw1" else "gw1"]


def make_active(machines, name):
    """Move the group to this gateway unless it is there, and return the gateway."""
    if active(machines).name != name:
        move(machines)
        wait_for(f"{name} is ACTIVE", lambda: active(machines) is machines[name], 60)
    return machines[name]


def living_flows(machines, capsys, what, longest_gaps_ms):
    """Return `surviving_flows` between the namespaces on the witness."""
    wit = machines["wit"]

    def spawn(host, argv, options):
        inside = ["ip", "netns", "exec", host, "/usr/lib/hafw/bin/python3", *argv[1:]]
        return wit.start_command(shlex.join(inside), **options)

    def report(gap_ms):
        longest_gaps_ms[what] = gap_ms
        with capsys.disabled():
            print(f"\n{what}: longest gap {gap_ms:.0f} ms")

    return surviving_flows(spawn, report)


@pytest.mark.gate("vm-cluster")
def test_vagrants_provisioning_makes_a_cluster(machines):
    gw1 = machines["gw1"]
    for file in (LAB.with_name("policy.yaml"), ROOT / "vagrant/cluster"):
        gw1.write(f"/tmp/{file.name}", file.read_text())
    gw1.write("/etc/hafw/cluster.yaml", LAB.read_text() + SLOW + ACCOUNTING)
    gw1.write("/root/hafw.deb", PACKAGE.read_bytes())
    gw1.run("bash /tmp/cluster /root/hafw.deb")
    wait_healthy(machines)


def test_a_new_rule_shows_in_metrics_and_accounting(machines, capsys):
    """The test runs hafwd under the restrictions of its systemd unit."""
    holder = active(machines)
    rule = "\nrules:\n  - {from: lan, to: wan, action: accept, comment: new}\n"
    policy = holder.run("cat /etc/hafw/policy.yaml")  # It lets ssh in.
    holder.write("/etc/hafw/policy.yaml", policy.replace("\nrules:\n", rule))
    assert "ssh" not in holder.run("hafwctl config apply /etc/hafw/policy.yaml")
    holder.write("/root/no-ssh.yaml", LAB.with_name("policy.yaml").read_text())
    warnings = holder.run("hafwctl config apply --dry-run /root/no-ssh.yaml")
    assert "no new ssh login from 10.0.2.2" in warnings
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
    """Unplug the active interface of the ACTIVE gateway's bond."""
    holder = active(machines)
    slave = holder.run("cat /sys/class/net/bond0/bonding/active_slave").strip()
    holder.plug({"eth1": 0, "eth2": 1}[slave], on=False)


def configure_the_network_again(machines):
    holder = make_active(machines, WITH_CLOUD_INIT)
    holder.run("networkctl reload && networkctl reconfigure lan0 wan0 sync0 sync1")


def upgrade(machines):
    """Upgrade the cluster as docs/operating/upgrade.md describes, with ten times the timeout."""
    on_all(machines, Machine.write, "/root/newer.deb", NEWER.read_bytes())
    on_all(machines, Machine.run, "apt-get install -y /root/newer.deb")
    on_all(machines, Machine.run, "hafwctl check /etc/hafw/cluster.yaml")
    for machine in (standby(machines), active(machines)):
        machine.run(f"hafwctl node drain {machine.name} --why upgrade --yes")
        machine.run("systemctl restart hafwd")
        machine.run(f"hafwctl node online {machine.name} --wait 300")
    machines["wit"].run("systemctl restart hafwd")


def reboot(machines):
    """Reboot the ACTIVE gateway, which uses ifupdown. It keeps answering briefly after the
    command.
    """
    holder = make_active(machines, WITH_IFUPDOWN)
    holder.run(f"{FORWARD_AT_BOOT} && touch /run/old-boot && systemctl reboot", codes=(0, 255))
    wait_for(f"{holder.name} is back", lambda: holder.answers("! test -e /run/old-boot"), BOOT_S)


def cut_the_power(machines):
    holder = make_active(machines, WITH_CLOUD_INIT)
    holder.run(f"{FORWARD_AT_BOOT} && sync")
    holder.cut()
    wait_for("another takes over", lambda: active(machines) not in (holder, None), 60)
    holder.start()
    holder.wait_up()


@pytest.fixture(scope="module")
def longest_gaps_ms():
    return {}


@pytest.mark.parametrize(
    "event",
    [
        move,
        pull_a_cable,
        configure_the_network_again,
        upgrade,
        reboot,
        pytest.param(cut_the_power, marks=pytest.mark.gate("vm-cluster")),
    ],
    ids=lambda event: event.__name__,
)
def test_flows_survive(machines, capsys, longest_gaps_ms, event):
    # A connection that is picked up would survive without a replica. A reboot removes the file.
    on_all(machines, Machine.run, f"touch {NO_PICKUP_FILE}")
    with living_flows(machines, capsys, event.__name__, longest_gaps_ms):
        event(machines)
    wait_healthy(machines)


def test_the_gateway_with_ifupdown_handed_over_before_its_network_went(machines, longest_gaps_ms):
    check_hafwd_stopped_first(machines[WITH_IFUPDOWN])
    assert longest_gaps_ms["reboot"] < LEASE_GAP_MS


@pytest.mark.parametrize(
    "name", [WITH_IFUPDOWN, pytest.param(WITH_CLOUD_INIT, marks=pytest.mark.gate("vm-cluster"))]
)
def test_a_gateway_booted_in_order_and_was_closed_until_it_had_a_policy(machines, name):
    check_boot(machines[name])


@pytest.mark.gate("vm-cluster")
def test_cloud_init_ran_all_its_stages(machines):
    check_cloud_init(machines[WITH_CLOUD_INIT])


@pytest.mark.gate("vm-cluster")
def test_the_daemons_have_their_own_users_and_few_capabilities(machines):
    check_privileges(machines["gw1"], ("leased", "syncd", "raftd", "acctd"))
    check_privileges(machines["wit"], ("leased", "raftd"))


def test_starting_keepalived_does_not_stop_hafwd(machines):
    check_rival(machines["gw1"])


def test_the_api_reads_and_changes_the_cluster(machines):
    holder, other = active(machines), standby(machines)
    administration.use_the_api(machines, holder, other)
    wait_for(f"{other.name} is ACTIVE", lambda: active(machines) is other, 60)


def test_the_web_page_shows_the_switchover(machines, tmp_path):
    administration.look_at_the_page(active(machines), standby(machines), tmp_path)


def test_one_apply_adds_a_vlan_and_loses_no_ping(machines):
    """The new interfaces would not outlast a reboot, so this test follows the reboots."""
    administration.add_a_vlan(machines, standby(machines))
    wait_healthy(machines)


def test_one_apply_restarts_all_nodes_in_turn(machines):
    administration.change_a_timer(machines, active(machines))
    wait_healthy(machines)


def test_a_purge_leaves_nothing(machines):
    on_all(machines, Machine.run, "apt-get purge -y hafw")
    for machine in machines.values():
        places = "/etc/hafw /var/lib/hafw /run/hafw /etc/systemd/system/*.wants/hafw*"
        assert machine.run(f"ls -d {places} 2>/dev/null; true") == ""
        assert "hafw" not in machine.run("nft list tables; ip link; ps -e")


# ---- the install page ---------------------------------------------------------------------------


PAGE = ROOT / "docs/operating/install.md"
BUILT_BEFORE = {"make deb", "scp dist/hafw_*.deb gw1:"}
"""Commands to skip, because `package` has built the file and copied it to all machines."""


def commands(page):
    """Return the page's commands in order, as (machine, command).

    They come from ``gw1# command`` lines in its blocks, and from its table.
    """
    in_block = r"^ *(?:(\w+)[#$]|\$) (.+?)(?: {2,}#.*)?$"
    in_text = r"^\|.*?`((?:systemctl|apt-get) .+?)`"
    found = re.findall(f"{in_block}|{in_text}", page.read_text(), re.MULTILINE)
    return [(name, typed or named) for name, typed, named in found]


ROLES = "--segment lan=lan0 --segment wan=wan0 --link sync0 --link sync1"
"""Without these, setup would propose eth0, which has the default route and the same address on all
machines.
"""


def set_up(machines):
    """Run `hafwctl setup`, accept its proposals, and run the commands that it shows for the
    others.

    Nothing is started yet, because emulated machines need longer leases first.
    """
    gw1 = machines["gw1"]
    typed = gw1.start_command(
        f"hafwctl setup {ROLES} --no-dhcp --prepare --no-start", "-tt",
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
            command = f"echo {shlex.quote(line.strip())} | hafwctl setup join --prepare --no-start"
            joining.append(other.start_command(command, stdin=subprocess.DEVNULL))
            if len(joining) == 2:
                assert [process.wait() for process in joining] == [0, 0], "".join(said)
    typed.communicate()
    assert (typed.returncode, len(joining)) == (0, 2), "".join(said)
    for gateway in (gw1, machines["gw2"]):
        gateway.run("! systemctl is-enabled nftables && ! grep ^net /etc/sysctl.d/90-router.conf")
        assert gateway.run("sysctl -n net.netfilter.nf_conntrack_max") == "262144\n"
    # Setup has written the defaults. An emulated machine needs slow timers.
    gw1.run("! grep -e ^quorum -e ^lease /etc/hafw/cluster.yaml")
    for machine in machines.values():
        machine.run("cat >> /etc/hafw/cluster.yaml", given=SLOW)
        machine.run("hafwctl config apply --local")


def test_every_command_of_the_install_page_works(machines):
    # Enable nftables.service, as on many reused machines. The package file is left from the first
    # installation.
    on_all(
        machines, Machine.run, "systemctl enable --now nftables && mv hafw.deb hafw_1_amd64.deb"
    )
    on_all(machines, Machine.run, FORWARD_AT_BOOT)
    ran = []
    for name, command in commands(PAGE):
        ran.append(command)
        if command in BUILT_BEFORE or command == "hafwctl setup join":  # `set_up` runs the latter.
            continue
        if command == "hafwctl setup":
            set_up(machines)
            continue
        if command == "hafwctl status" and "systemctl enable --now hafwd" not in ran:
            continue  # `set_up` has started nothing.
        if command.startswith("hafwctl"):
            machines[name].run(command)
            continue
        on_all(machines, Machine.run, command, given="y\n")
        if command == "systemctl enable --now hafwd":
            wait_healthy(machines)
    assert len(ran) == 13
