"""Test that `hafwctl doctor` finds real mistakes on lab nodes whose daemons are stopped."""

import json
import shutil
from functools import partial
from pathlib import Path

import pytest

from hafw.cli.doctor.command import diagnose
from hafw.cli.scope import find_scope
from hafw.config.cpus import usable_cpus
from hafw.features.membership.keys import init_keys
from hafw.features.network.node_setup import prepare_node
from hafw.kernel.netns import entered
from hafw.tools.doctor import conntrack
from hafw.tools.doctor.findings import select_checks
from tests.bench.doctor import measure_doctor
from tests.support.commands import hafwctl
from tests.support.doctor import found, is_found_and_cured, pasted, shell

pytestmark = pytest.mark.integration

CT, KEYS = "sysctl -w net.netfilter.nf_conntrack", "/etc/hafw/gw1"
QUEUES = "/sys/class/net/lan0/queues"


def chain(hook, rest):
    return f"nft 'table inet {hook}_of_old {{ chain c {{ type filter hook {hook} priority 0; {rest}; }}; }}'"  # noqa: E501


MISTAKES = {
    "liberal TCP": ("gw1", f"{CT}_tcp_be_liberal=1", "sysctl", "fix"),
    "no events": ("gw1", f"{CT}_events=0", "sysctl", "fix"),
    "rp_filter": ("gw1", "sysctl -w net.ipv4.conf.hv1-lan.rp_filter=1", "sysctl", "fix"),
    "accept_ra": ("gw1", "sysctl -w net.ipv6.conf.wan0.accept_ra=2", "sysctl", "fix"),
    "learnt route": ("gw1", "ip route add 2001:db8:77::/64 via fe80::1 dev lan0 proto ra",
                     "advertisements", "ip -6 route flush proto ra"),
    "invalid is logged": ("gw1", f"{CT}_log_invalid=6", "log-invalid", "typed"),
    "short timeout": ("gw1", f"{CT}_tcp_timeout_established=600", "tcp-timeout", "typed"),
    "no GSO": ("gw1", "ethtool -K wan0 gso off", "gso", "fix"),
    "no checksums": ("gw1", "ethtool -K wan0 rx off", "checksums", "typed"),
    "small MTU": ("gw1", "ip link set sync1 mtu 1427", "mtu", "typed"),
    "no address": ("wit", "ip -4 address flush dev sync1", "interface", "typed"),
    "readable key": ("gw1", f"chmod 640 {KEYS}/sync.key", "key-mode", "fix"),
    "another's key": ("wit", "chown 65534 /etc/hafw/wit/raft.key", "key-mode", "typed"),
    "open folder": ("gw1", f"chmod o+w {KEYS}", "writable", "fix"),
    "open cluster.yaml": ("wit", "chmod o+w /run/hafw/lab/cluster.yaml", "writable", "fix"),
    "sync.key on a witness": ("wit", f"cp {KEYS}/sync.key /etc/hafw/wit", "witness-key", "typed"),
    "Docker": ("gw1", "iptables -P FORWARD DROP", "drops-all", "typed"),
    "old firewall": ("gw1", chain("forward", "policy drop"), "drops-all", "typed"),
    "deaf witness": ("wit", chain("input", "policy drop"), "drops-all", "typed"),
    "no revisions": ("wit", "iptables -P INPUT DROP; iptables -A INPUT -p udp -j ACCEPT; "
                     "iptables -A INPUT -p tcp --dport 22 -j ACCEPT", "ports", "typed"),
    "stray rule": ("gw1", chain("output", "tcp dport 25 drop"), "may-drop", "nft flush ruleset"),
    "legacy": ("gw1", "ip6tables-legacy -P FORWARD DROP", "legacy", "typed"),
}  # fmt: skip


@pytest.fixture(scope="module", autouse=True)
def _nodes(bare_lab):
    for name, node in bare_lab.config.nodes.items():
        init_keys(bare_lab.paths(name), role=node.role, missing=True)
    with entered("hafw-gw1"):
        prepare_node(bare_lab.config, "gw1")


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(conntrack, "WATCH_S", 0.001)


def look(node, only=(), fix=False):
    return diagnose(find_scope(node, None), select_checks(only, ["status"]), fix=fix)


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_is_found_and_cured(mistake):
    node, plant, check, cure = MISTAKES[mistake]
    is_found_and_cured(partial(look, node), plant, check, cure, node)


def test_a_damaged_key_is_copied_anew(tmp_path):
    shutil.copytree(KEYS, tmp_path / "copy")
    Path(KEYS, "lease.key").write_text("secret\n")
    (row,) = look("gw1")["findings"]
    words = row["commands"][0].replace("COPY", str(tmp_path / "copy")).split()
    assert (row["check"], hafwctl(*words[1:]).returncode) == ("key-file", 0)
    assert found(look("gw1")) == []


def test_the_kernel_takes_the_commands_for_queues_and_steering():
    """With a single CPU, there is no load to spread over queues."""
    several = len(usable_cpus()) > 1
    shell(f"ethtool -K lan0 gro on; echo 256 >{QUEUES}/rx-0/rps_flow_cnt", "gw2")
    if several:
        shell("ethtool -L lan0 rx 1 tx 2", "gw2")
    assert found(look("gw2")) == ["rfs", *["queues", "rps", "xps"] * several]
    document = look("gw2", fix=True)
    assert [row["check"] for row in document["fixes"]] == ["rps", "xps"] * several
    assert all("is not persistent" in row["lasts"] for row in document["fixes"])
    assert found(document) == ["rfs", *["queues"] * several]
    for row in document["findings"]:
        shell(pasted(row), "gw2")
    assert found(look("gw2")) == []


def test_exit_codes_and_json():
    done = hafwctl("doctor", "--node", "wit", "--json")
    document = json.loads(done.stdout)
    assert done.returncode == 1
    assert list(document) == ["cluster", "healthy", "subjects", "findings", "host", "fixes"]
    assert " ".join(document["findings"][0]) == (
        "node subject check severity problem commands advice safe"
    )
    assert document["findings"][0]["commands"] == ["systemctl restart hafwd"]
    assert hafwctl("doctor", "--node", "gw7").returncode == 3


def test_a_stopped_hafwd_is_one_finding():
    rows = diagnose(find_scope("gw2", None), select_checks(["status"]))["findings"]
    assert [row["commands"] for row in rows if row["node"] == "gw2"] == [
        ["systemctl restart hafwd"]
    ]


def test_what_cannot_be_looked_at_is_not_called_well(monkeypatch):
    monkeypatch.setenv("PATH", "/nowhere")
    done = hafwctl("doctor", "--node", "gw1", "--only", "offloads")
    assert done.returncode == 3
    assert "UNKNOWN ethtool is missing: apt-get install ethtool" in done.stdout


def test_the_benchmark_counts_packets_before_and_after_a_fix():
    report = measure_doctor(1, lambda _text: None)
    assert ("rps_cpus" in str(report["commands"])) == (report["cpus"] > 1)
    assert [min(row["before"], row["after"]) > 1000 for row in report["figures"]] == [True] * 2
