"""Follow the three steps of the install page on fresh Debian 13 systems that are not prepared.

The systems are booted by their own systemd, on this machine's kernel. They cannot change the size
of the connection table, which `tests/vm/test_debian_13.py` covers.
"""

import json
import re
from contextlib import ExitStack, closing

import pytest

from tests.platforms.systems import commands, fresh_system, section
from tests.support.booted_lab import booted_lab
from tests.support.terminal import Terminal
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.online, pytest.mark.timeout(1800), pytest.mark.gate("install")]
PAGE = "operating/install.md"
FETCH = """
  cp apt/pool/hafw_*+deb13_*.deb /root
  apt-get install -qq --download-only /root/hafw_*.deb >/dev/null"""
FOR_THE_LAB = r"""
  rm /usr/sbin/policy-rc.d /etc/resolv.conf
  systemctl mask --quiet getty.target timers.target
  sed -i '/^pool/d' /etc/chrony/chrony.conf
  echo 'DAEMON_OPTS="-x"' >/etc/default/chrony
  mkdir /etc/systemd/system/chrony.service.d
  printf '[Unit]\nConditionCapability=\nConditionVirtualization=\n' \
    >/etc/systemd/system/chrony.service.d/lab.conf"""
"""chrony runs without servers, and without control of the clock that all hosts share."""
ROUTER = "net.ipv4.ip_forward = 1\nnet.ipv6.conf.all.forwarding = 1\n"
FIREWALL = """\
flush ruleset
table inet filter {
  chain input {
    type filter hook input priority filter; policy drop;
    iif lo accept
    ct state established,related accept
    meta l4proto { icmp, ipv6-icmp } accept
    tcp dport 22 accept
  }
}
"""
ANSWERS = {
    "Make these changes": "y",
    "Serve DHCP": "n",
    "": "",
}
"""The operator agrees to the changes, declines DHCP, and otherwise accepts the proposals."""
PROPOSED_VIP = "198.51.100.3"
SETTINGS = """
  grep -hv '^#' /etc/sysctl.d/router.conf || true
  systemctl is-enabled nftables || true
  grep maxslewrate /etc/chrony/chrony.conf || true"""
CHRONY_PID = "systemctl is-active --quiet chrony; cat /run/chrony/chronyd.pid"


def step(heading):
    """Return the commands that a step of the page shows for a node."""
    text = re.sub(r"(?m)^build\$ .*", "", section(PAGE, heading))
    return commands(text).splitlines()


def boot_unprepared(site, system):
    """Boot the nodes with forwarding, chrony and nftables.service.

    gw2 has Debian's own nftables.conf, which accepts everything. The others have a firewall.
    """
    nodes = [site.hosts[name] for name in site.lab.config.nodes]
    for host in nodes:
        host.use_system(system)
        host.prepare(FOR_THE_LAB + "\nsystemctl enable --quiet nftables")
        host.write({"/etc/sysctl.d/router.conf": ROUTER})
        if host.name != "gw2":
            host.write({"/etc/nftables.conf": FIREWALL})
        host.boot()
    for host in nodes:
        host.wait("systemctl is-active nftables && systemctl is-active chrony", 60)
        host.wait("grep -x 1 /proc/sys/net/ipv4/ip_forward")
    for gateway in (site.active, site.backup):
        gateway.run("ip route add default via 198.51.100.10")
    return nodes


def at_terminal(host, command):
    enter = ["nsenter", "--target", str(host.pid), "-m", "-n", "-p", "-u"]
    return closing(Terminal([*enter, *command.split()], {"PATH": "/usr/sbin:/usr/bin"}))


def set_up(site, setup, join):
    """Run the commands of steps 2 and 3 at three terminals, and return what each has shown."""
    with ExitStack() as stack:
        first = stack.enter_context(at_terminal(site.hosts["gw1"], setup))
        terminals = {"gw1": first}
        answers = {"gw1": ANSWERS}

        def all_have_ended():
            for name, line in re.findall(r"On (\w+):\n(hafwctl setup join .*)\n", first.said):
                if name not in terminals:
                    terminals[name] = stack.enter_context(at_terminal(site.hosts[name], join))
                    answers[name] = {"Paste the line": line, "Make these changes": "y"}
            codes = [terminal.process.poll() for terminal in terminals.values()]
            for name, terminal in terminals.items():
                terminal.answer(answers[name])
            assert not any(codes), shown()
            return None not in codes

        def shown():
            return "\n".join(f"---- {name}\n{each.said}" for name, each in terminals.items())

        wait_for(shown, all_have_ended, 400)
        print(shown())  # noqa: T201 to be looked at, with -s
        return {name: terminal.said for name, terminal in terminals.items()}


def test_the_three_steps_make_a_cluster_of_unprepared_machines(lab_alone, tmp_path):
    (install,) = step("1. Install the package")
    (setup,) = step("2. Set up the first gateway")
    join, status = step("3. Join the other nodes")
    system = fresh_system("trixie-unprepared", "systemd netbase procps nftables chrony", FETCH)
    with booted_lab(tmp_path) as site:
        gw1, gw2, wit = nodes = boot_unprepared(site, system)
        chronys = [host.run(CHRONY_PID) for host in nodes]
        for host in nodes:
            host.run(f"cd /root; echo y | {install}")
        said = set_up(site, setup, join)

        assert "the move took" in said["gw1"]
        # gw1's old firewall stays loaded until its next boot.
        problems = json.loads(gw1.tried(f"{status} --json").stdout)["problems"]
        assert [(row["scope"], row["code"]) for row in problems] == [
            ("gw1", "foreign_chains_may_drop")
        ]
        for host, old_chrony in zip(nodes, chronys, strict=True):
            assert host.run(CHRONY_PID) != old_chrony
            host.run("hafwctl doctor --only drops-all --only ports")
            assert "needs these changes" not in host.run("hafwctl setup --yes")
        for gateway in (gw1, gw2):
            assert gateway.run(SETTINGS) == "disabled\nmaxslewrate 5000\n"
        assert wit.run(SETTINGS) == f"{ROUTER}enabled\nmaxslewrate 5000\n"

        gw1.run("hafwctl group move main gw1 --yes --wait 30")
        assert site.connect("NAT", "client", "server", "198.51.100.10") == PROPOSED_VIP
        site.speak(10)
        gw2.wait("conntrack -L -p tcp | grep 'ESTABLISHED src=192.0.2.'")
        site.power_cut()
        site.speak(30)
        site.power_on()
        site.speak(10)
        gw1.run(f"! systemctl is-active nftables && {status}")

        # The witness loads its firewall again at a boot, and must still get a revision.
        wit.off()
        wit.prepare("nft flush ruleset")
        wit.boot()
        wit.wait("nft list chain inet filter input | grep 'policy drop'")
        site.wait_healthy()
        gw2.run("echo 'repair_policy: false' >>/etc/hafw/cluster.yaml; hafwctl config apply --yes")
        wit.wait("grep repair_policy /etc/hafw/cluster.yaml")
