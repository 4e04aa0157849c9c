"""Test what `hafwctl setup` changes on a machine, and that the user can decline.

The machine is that of `test_doctor_machine`, with real nftables.
"""

import os
import pty
import select
import sys
import threading
from contextlib import ExitStack
from ipaddress import ip_address
from pathlib import Path

import pytest

from hafw.base.errors import RefusedError
from hafw.cli import setup_prepare
from hafw.cli.setup_prepare import Preparation
from hafw.tools.doctor.findings import SYSCTL_FILE, read
from tests.integration.hafw.tools.doctor.test_doctor_machine import (
    CT,
    WANTS,
    look,
    on_a_made_machine,
)
from tests.support.doctor import found, shell
from tests.support.own_lab import FOLDER

pytestmark = pytest.mark.integration
CLUSTER = (FOLDER / "cluster.yaml").read_text()
FIREWALL = """flush ruleset
table inet filter { chain input { type filter hook input priority 0; policy drop
ct state established accept; tcp dport 22 accept; }; }"""
FORWARDING = "echo net.ipv4.ip_forward=1 >/etc/sysctl.d/router.conf"
UNPREPARED = f"""
printf 'tcp 6\nudp 17\nigmp 2\n' >/etc/protocols
{FORWARDING}
ln -s /nowhere {WANTS}/nftables.service
printf %s '{FIREWALL}' >/etc/nftables.conf; nft -f /etc/nftables.conf
echo 8192 | tee {CT}_max {CT}_buckets
rm /etc/chrony/conf.d/slew.conf
"""


def state():
    return shell(f"grep -r . /etc /proc/sys; ls {WANTS}; nft list ruleset")


def prepare(node="gw1", agreed=True):
    preparation = Preparation(agreed, may_ask=True, has_asked=False)
    preparation.prepare_node(CLUSTER, node, serves=True)
    preparation.require_success()


@on_a_made_machine
def test_a_gateway_is_changed_unless_declined_and_only_once(capsys):
    shell(UNPREPARED)
    before = state()
    prepare(agreed=False)
    assert state() == before
    said = capsys.readouterr().err
    assert "    systemctl disable nftables\n" in said
    assert "while these ports are closed" in said

    prepare()
    assert found(look()) == ["may-drop"]
    assert (read(f"{CT}_max"), read(f"{CT}_buckets")) == ("262144", "262144")
    assert "nf_conntrack_max = 262144" in read(SYSCTL_FILE)
    assert read("/etc/nftables.conf") == FIREWALL
    assert "tcp dport 7414 accept" in state()
    capsys.readouterr()
    prepare()
    assert capsys.readouterr().err == ""


SNAPSHOT_REPLIES_ONLY = {
    "nft": "nft -f /etc/nftables.conf; "
    "nft add rule inet filter input th dport 7410-7416 accept; "
    "nft add rule inet filter input tcp sport 7412 accept",
    "iptables": "ln -s /usr/sbin/xtables-nft-multi /run/bin/iptables; "
    "nft flush ruleset; iptables -P INPUT DROP; iptables -A INPUT -p udp -j ACCEPT; "
    "iptables -A INPUT -p tcp --dport 7410:7416 -j ACCEPT; "
    "iptables -A INPUT -p tcp --sport 7412 -j ACCEPT",
}


@pytest.mark.parametrize("firewall", SNAPSHOT_REPLIES_ONLY)
@on_a_made_machine
def test_a_gateway_gets_the_untracked_replies_about_revisions(firewall, capsys):
    shell(UNPREPARED)
    shell(SNAPSHOT_REPLIES_ONLY[firewall])
    prepare()
    assert "replies from TCP port 7413" in capsys.readouterr().err
    assert "sport 7413" in shell("nft list ruleset")


@on_a_made_machine
def test_a_witness_keeps_its_settings_and_its_ports_stay_open_after_a_boot():
    shell(UNPREPARED)
    shell("ip address add 203.0.113.9/25 dev lo")
    assert found(look("wit")) == ["chrony", "ports"]
    prepare("wit")
    shell("nft -f /etc/nftables.conf")
    assert found(look("wit")) == []
    assert "7412" not in shell("nft list ruleset")
    assert read("/etc/sysctl.d/router.conf") == "net.ipv4.ip_forward=1"
    assert Path(WANTS, "nftables.service").is_symlink()
    assert read(f"{CT}_max") == "8192"


@on_a_made_machine
def test_a_file_that_does_not_define_the_chain_is_left_alone(capsys):
    shell(f"{UNPREPARED}\necho 'table inet other' >/etc/nftables.conf")
    prepare("wit")
    assert read("/etc/nftables.conf") == "table inet other"
    assert "open the ports in its configuration too" in capsys.readouterr().err


@on_a_made_machine
def test_a_node_that_waits_for_a_running_gateway_opens_only_that_port():
    shell(UNPREPARED)
    files = shell("grep -r . /etc")
    Preparation(True, may_ask=False, has_asked=False).open_port(7414, [ip_address("203.0.113.1")])
    assert "tcp dport 7414 accept" in shell("nft list ruleset")
    assert shell("grep -r . /etc") == files


KEPT = {
    "keepalived's": f"{FORWARDING}; for unit in keepalived nftables; do "
    f"ln -s /nowhere {WANTS}/$unit.service; done",
    "a chosen limit": f"echo 8192 >{CT}_max; "
    "echo net.netfilter.nf_conntrack_max=8192 >>/etc/sysctl.conf",
    "a harmless service": f"ln -s /nowhere {WANTS}/nftables.service; cd /etc/systemd/system; "
    "mkdir nftables.service.d; echo ExecStop= >nftables.service.d/override.conf; "
    "echo '# flush ruleset' >/etc/nftables.conf",
    "a lab's host": f"{FORWARDING}; echo 8192 >{CT}_max; rm /etc/chrony/conf.d/slew.conf "
    "/proc/sys/net/core/netdev_max_backlog",
}


@pytest.mark.parametrize("settings", KEPT)
@on_a_made_machine
def test_settings_that_are_wanted_stay(settings):
    shell(KEPT[settings])
    before = state()
    prepare()
    assert state() == before


@on_a_made_machine
def test_networkd_and_a_small_machine():
    network = Path("/etc/systemd/network/lan $(x).network")
    network.parent.mkdir()
    network.write_text("[Network]\nIPv4Forwarding = yes\nIPv6Forwarding=yes\nIPForward=no\n")
    shell(f"echo 'MemTotal: 250000 kB' >/proc/meminfo; echo 2048 >{CT}_max")
    prepare()
    assert read(network) == "[Network]\n# IPv4Forwarding = yes\nIPv6Forwarding=yes\nIPForward=no"
    assert read(f"{CT}_max") == "131072"


@on_a_made_machine
def test_a_failed_change_does_not_stop_the_others_and_is_reported_last():
    shell(
        f"{FORWARDING}; rm /etc/chrony/conf.d/slew.conf; ln -s /nowhere {WANTS}/nftables.service"
    )
    shell("echo 'exit 1' >>/run/bin/systemctl; sed -i /disable/d /run/bin/systemctl")
    preparation = Preparation(True, may_ask=False, has_asked=False)
    preparation.prepare_node(CLUSTER, "gw1")
    assert [finding.check for finding in preparation.failed] == ["service", "chrony"]
    assert read("/etc/sysctl.d/router.conf").startswith("#")
    with pytest.raises(RefusedError, match="not prepared"):
        preparation.require_success()


def prepare_at_terminal(monkeypatch, answers, *, ahead="", meanwhile=lambda: None, shows=True):
    """Type an answer at each question, and return whether the forwarding line is still active."""
    shell(FORWARDING)
    master, slave = pty.openpty()

    def person():
        for answer in answers:
            said = b""
            while not said.endswith(b"[Y/n]: ") and select.select([master], [], [], 10)[0]:
                said += os.read(master, 4096)
            meanwhile()
            os.write(master, f"{answer}\n".encode())

    with ExitStack() as stack:
        stack.callback(os.close, master)
        patch = stack.enter_context(monkeypatch.context())
        patch.setattr(sys, "stdin", stack.enter_context(open(slave)))
        if shows:
            patch.setattr(sys, "stderr", stack.enter_context(open(os.dup(slave), "w")))
        if not answers:
            patch.setattr(setup_prepare, "ANSWER_S", 0.01)
        if ahead:
            os.write(master, ahead.encode())
            select.select([slave], [], [], 10)
        typing = threading.Thread(target=person)
        typing.start()
        prepare(agreed=None)
        typing.join()
    return "\nnet.ipv4.ip_forward" in "\n" + read("/etc/sysctl.d/router.conf")


@pytest.mark.parametrize(
    ("answers", "ahead", "stays"),
    [(["what?", "n"], "", True), ([""], "", False), ([], "", False), ([], "n\n", False)],
    ids=["no", "enter", "nobody", "typed ahead"],
)
@on_a_made_machine
def test_only_a_no_to_the_question_declines(monkeypatch, answers, ahead, stays):
    assert prepare_at_terminal(monkeypatch, answers, ahead=ahead) == stays


@on_a_made_machine
def test_nothing_is_asked_if_the_output_is_captured(monkeypatch, capsys):
    assert not prepare_at_terminal(monkeypatch, [], shows=False)
    assert "[Y/n]" not in capsys.readouterr().err


@on_a_made_machine
def test_a_file_that_is_edited_during_the_question_is_not_changed(monkeypatch):
    edited = "vm.swappiness=1\nnet.ipv4.ip_forward=1"
    file = Path("/etc/sysctl.d/router.conf")
    with pytest.raises(RefusedError):
        prepare_at_terminal(monkeypatch, ["y"], meanwhile=lambda: file.write_text(edited))
    assert file.read_text() == edited
