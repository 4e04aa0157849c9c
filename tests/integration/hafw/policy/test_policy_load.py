"""Test policy loading through the real worker: what survives a load, refusals, and drift."""

import errno
import json
import os
import struct
import subprocess
import sys
import threading
import time
from typing import Any

import pytest

from hafw.base.errors import KernelError
from hafw.base.paths import NodePaths
from hafw.kernel.netlink import NFTABLES, attribute, message
from hafw.kernel.netns import entered
from hafw.kernel.nft.batch import send_batch
from hafw.kernel.nft.libnftables import Nftables, NftError
from hafw.policy.compiler.names import TABLES
from hafw.policy.loader import prepared, worker
from hafw.policy.loader.client import parse_result, read_batch, read_ruleset
from hafw.policy.loader.kernel_state import kernel_contents, loaded_marker
from tests.support.kernel_helpers import HAS_SIP
from tests.support.policy_namespaces import LAB, SERVER
from tests.support.policy_worker import worker_command
from tests.support.time_bounds import assert_in_time

pytestmark = [pytest.mark.integration, pytest.mark.gate("policy"), pytest.mark.early]

SMALL = "zones: {lan: [lan], wan: [wan]}\n"


def table_names(nft):
    tables = [item["table"] for item in nft.list_objects("tables") if "table" in item]
    return [table["name"] for table in tables if table["family"] == "inet"]


@pytest.fixture(autouse=True)
def loaded(site):
    result = site.apply()
    assert result.ok, result.error
    yield
    site.close_sockets()


def test_what_the_worker_says_is_what_the_kernel_has(site):
    result = site.apply()
    assert result.ok
    rules = sum("rule" in item for item in site.listing())
    assert rules == result.rules
    record = read_ruleset(NodePaths("gw1"))
    assert record is not None
    assert (record.hash, record.ruleset, record.rules) == (result.hash, result.ruleset, rules)
    assert record.kernel == site.digest()
    with entered(site.gateway), Nftables() as nft:
        assert loaded_marker() == result.ruleset
        assert set(table_names(nft)) == set(TABLES)


@pytest.mark.ci
def test_a_load_keeps_flows_and_state(site):
    listener = site.listen(site.server, 4, 5101)
    stream = site.connect(site.client, 4, SERVER[4], 5101)
    accepted, _ = site.accept(listener)
    site.nft("add element inet hafw_state blocked4 { 203.0.113.66 timeout 1h }")
    site.nft("add element inet hafw_state blocked6 { 2001:db8:66::6 timeout 1h }")
    assert site.apply(SMALL).ok  # Would not accept the flow now, but it is established.
    stream.sendall(b"still")
    assert accepted.recv(5) == b"still"
    text = site.nft("list table inet hafw_state")
    assert "203.0.113.66 timeout 1h expires" in text
    assert "2001:db8:66::6 timeout 1h expires" in text
    assert text.count("@blocked4") == 1  # Its rules are replaced, not duplicated.


def test_addresses_in_the_state_table_are_blocked(site):
    assert site.ping(site.client, 4, "192.0.2.254", 2)
    site.nft("add element inet hafw_state blocked4 { 192.0.2.10 timeout 1m }")
    before = site.counter("blocked", "hafw_state")
    try:
        assert not site.ping(site.client, 4, "192.0.2.254", 0.3)
        assert site.counter("blocked", "hafw_state") == before + 1
    finally:
        site.nft("delete element inet hafw_state blocked4 { 192.0.2.10 }")


def test_a_check_changes_nothing(site):
    before = site.digest()
    result = site.apply(SMALL, check=True)
    assert result.ok
    assert site.digest() == before
    assert result.ruleset != read_ruleset(NodePaths("gw1")).ruleset  # type: ignore[union-attr]


def _match(left, right):
    return f"nft: [{{match: {{op: '==', left: {left}, right: {right}}}}}]"


@pytest.mark.parametrize("check", [False, True])
@pytest.mark.parametrize(
    ("words", "said"),
    [
        (_match("{frobnicate: {x: 1}}", "1"), "Unknown expression type 'frobnicate'"),
        (_match("{meta: {key: ibrname}}", "br0"), "Operation not supported"),
    ],
)
def test_a_policy_that_nft_refuses_names_the_rule_and_leaves_the_old_one(site, words, said, check):
    """One case is refused by the parser of libnftables, and the other by the kernel."""
    before = site.digest()
    rules = "".join(f"- {{source: 10.0.{n}.0/24, action: drop}}\n" for n in range(100))
    result = site.apply(f"{SMALL}rules:\n{rules}- {{{words}, action: drop}}\n{rules}", check=check)
    assert not result.ok
    file = site.run_root / "policy.yaml"
    assert result.error == f"{file}:103: rules.100: nft refuses this: {_capital(said)}"
    assert site.digest() == before
    assert site.apply(verify=True).ok


def _capital(said):
    return said if said.startswith("Unknown") else f"Could not process rule: {said}"


def test_the_longest_log_prefix_is_loaded(site):
    words = "x" + "\u00e9" * 99
    result = site.apply(f"{SMALL}rules: [{{action: drop, log: true, comment: {words}}}]\n")
    assert result.ok, result.error
    assert f'log prefix "hafw x{"é" * 60}' in site.nft("list table inet hafw_policy")


@pytest.mark.parametrize(
    ("policy", "said"),
    [
        ("rules: [", "is not valid YAML"),
        ("zones: {lan: [dmz]}", "zones.lan: no segment is named dmz"),
        ("zones: {lan: [lan]}\nrules: [{}]", "rules.0.action: is required"),
    ],
)
@pytest.mark.ci
def test_a_policy_that_is_wrong_leaves_the_old_one(site, policy, said):
    before = site.digest()
    result = site.apply(policy)
    assert not result.ok
    assert said in result.error
    assert site.digest() == before


def test_the_worker_exits_1_with_one_line_and_no_traceback(site):
    command = worker_command(LAB / "cluster.yaml", "wit")
    done = subprocess.run(command, capture_output=True, timeout=90)
    assert done.returncode == 1
    assert done.stderr == b""
    (line,) = done.stdout.splitlines()
    answer = json.loads(line)
    assert answer["ok"] is False
    assert answer["error"] == "wit is a witness: only gateways have a policy"


def test_without_the_right_to_do_it_that_is_said(site):
    before = site.digest()
    command = ["setpriv", "--bounding-set", "-net_admin"]
    command += worker_command(LAB / "cluster.yaml", "gw1")
    with entered(site.gateway):
        done = subprocess.run(command, capture_output=True, timeout=90)
    assert done.returncode == 1
    assert "root (CAP_NET_ADMIN) is needed" in json.loads(done.stdout)["error"]
    assert site.digest() == before


def test_somebody_elses_hand_is_drift(site):
    assert site.apply(verify=True).ok
    site.nft("add rule inet hafw_policy forward accept")
    assert "drift: another program changed hafw's tables" in site.apply(verify=True).error
    assert site.apply().ok
    assert site.apply(verify=True).ok
    site.nft("flush ruleset")
    assert "gone from the kernel" in site.apply(verify=True).error
    with entered(site.gateway):
        assert loaded_marker() is None
    assert site.apply().ok
    assert site.apply(verify=True).ok


def test_traffic_and_blocked_addresses_are_no_drift(site):
    assert site.ping(site.client, 6, "2001:db8:1::fe", 2)
    site.nft("add element inet hafw_state blocked4 { 203.0.113.77 timeout 1h }")
    assert site.apply(verify=True).ok


OTHERS = """
table inet mine {
  set many { type ipv4_addr . inet_service; flags interval; auto-merge;
             elements = { 10.0.0.0/8 . 1-100 } }
  chain harmless { type filter hook input priority 5; ip daddr . tcp dport @many accept; }
  chain rejects { type filter hook forward priority 6; jump refuse; }
  chain refuse { reject; }
  chain maps { type filter hook forward priority 7; ip saddr vmap { 10.0.0.1 : drop }; }
  chain plain { type filter hook prerouting priority 8; ip ttl 1 drop; }
}
table ip docker {
  chain FORWARD { type filter hook forward priority 0; policy drop; }
}
"""


def test_other_peoples_chains_are_left_alone_and_told(site):
    (site.run_root / "others.nft").write_text(OTHERS)
    site.nft(f"-f {site.run_root / 'others.nft'}")
    try:
        result = site.apply()
        assert result.ok, result.error
        with entered(site.gateway), Nftables() as nft:
            assert {"mine", *TABLES} <= set(table_names(nft))
        assert "ip docker FORWARD (hook forward, priority 0, policy drop)" in result.foreign
        assert [text.split(" (")[0] for text in result.foreign] == [
            "inet mine harmless", "inet mine maps", "inet mine plain", "inet mine rejects",
            "ip docker FORWARD",
        ]  # fmt: skip
        assert [text.split(" (")[0] for text in result.foreign_drops] == [
            "inet mine maps", "inet mine plain", "inet mine rejects", "ip docker FORWARD",
        ]  # fmt: skip
        verified = site.apply(verify=True)
        assert verified.ok, verified.error
        assert (verified.foreign, verified.foreign_drops) == (
            result.foreign,
            result.foreign_drops,
        )
    finally:
        site.nft("delete table ip docker")
        site.nft("delete table inet mine")
    alone = site.apply()
    assert (alone.ok, alone.foreign, alone.foreign_drops) == (True, (), ())


def udata(kind, value):
    """Encode a type-length-value attribute as in libnftnl/include/udata.h."""
    return bytes([kind, len(value)]) + value


def set_of_a_newer_nft():
    """Return netlink messages that create a set as nft 1.1.2 and newer do.

    The set is ``table ip f2b { set banned { type ipv4_addr; flags timeout; } }``. It has the key's
    expression (EXPR_VALUE) in NFTA_SET_USERDATA, which libnftables before 1.1.4 cannot read.
    """
    head = struct.pack("=BBH", 2, 0, 0) + attribute(1, b"f2b\0")
    typeof = udata(0, struct.pack("=I", 4)) + udata(1, b"")
    numbers = {3: 0x10, 4: 7, 5: 4, 10: 1}  # Flags, key type, key length, id.
    made = head + attribute(2, b"banned\0")
    made += b"".join(attribute(kind, struct.pack("!I", n)) for kind, n in numbers.items())
    made += attribute(13, udata(0, struct.pack("=I", 2)) + udata(3, typeof))
    return message(NFTABLES | 0, 0x401, head, 1) + message(NFTABLES | 9, 0x401, made, 2)


def test_sets_that_a_newer_nft_made_do_no_harm(site):
    """A container that runs fail2ban on the host's network is enough to create such a set."""
    with entered(site.gateway):
        send_batch(set_of_a_newer_nft())
    try:
        checked = site.apply(SMALL, check=True)
        assert checked.ok, checked.error
        result = site.apply(SMALL)
        assert result.ok, result.error
        verified = site.apply(verify=True)
        assert verified.ok, verified.error
        assert not site.apply(f"{SMALL}rules: [{{{_match('{frobnicate: {x: 1}}', '1')}}}]\n").ok
    finally:
        # Use netlink, because an affected version of nft would crash on this table.
        table = struct.pack("=BBH", 2, 0, 0) + attribute(1, b"f2b\0")
        with entered(site.gateway):
            send_batch(message(NFTABLES | 2, 1, table))


def test_a_kernel_that_does_not_take_it_back_is_given_the_document(site, monkeypatch):
    def refuse(_batch):
        raise KernelError(errno.EINVAL, "an nft transaction", "a test")

    monkeypatch.setattr(prepared, "send_ruleset", refuse)
    mine = os.sched_getaffinity(0)
    site.nft("flush ruleset")
    try:
        with entered(site.gateway):
            result = worker.run("gw1", LAB / "cluster.yaml", None)
            assert loaded_marker() == result.ruleset
    finally:
        os.sched_setaffinity(0, mine)
    assert read_batch(NodePaths("gw1")) is None
    assert site.apply(verify=True).ok


EVERYTHING = """
zones: {lan: [lan], wan: [wan]}
ssh_from: [203.0.113.0/25]
log_refused: true
clamp_mss: true
addresses: {banned: [203.0.113.99, 203.0.113.100-203.0.113.120, "2001:db8:77::/48"]}
rules:
- {from: wan, to: any, source: banned, action: drop, log: true}
- {from: lan, to: wan, services: dns, action: accept, sync: delayed}
- {from: lan, to: wan, services: telnet, action: reject, comment: a word}
- from: lan
  to: wan
  action: accept
  sync: never
  nft:
  - {match: {op: "==", left: {tcp option: {name: maxseg, field: size}}, right: 1400}}
  - {limit: {rate: 5, per: second, burst: 3}}
- {from: wan, to: self, services: ssh, action: accept, limit_per_source: 5/minute}
nat:
  masquerade: [{from: lan, to: wan, except_destination: 10.2.0.0/16}]
  dnat: [{on: [wan, lan], ports: 443, to: ["192.0.2.20:8443", "[2001:db8:1::20]:8443"]}]
  redirect: [{on: lan, protocol: [udp, tcp], ports: 53, to: [192.0.2.53, "2001:db8:1::53"]}]
helpers: {ftp: 21, tftp: 69}
"""


@pytest.mark.parametrize("policy", [None, EVERYTHING, f"{SMALL}clamp_mss: true"])
def test_what_was_loaded_can_be_put_back_without_a_compilation(site, policy):
    result = site.apply(policy)
    assert result.ok, result.error
    before = site.digest()
    batch = read_batch(NodePaths("gw1"))
    assert batch is not None
    site.nft("flush ruleset")
    with entered(site.gateway):
        assert loaded_marker() is None
        send_batch(batch, commit=False)
        assert loaded_marker() is None, "it was only to be checked"
        send_batch(batch)
    assert site.digest() == before
    assert site.apply(verify=True).ok


def test_a_refused_transaction_names_what_it_was_about(site):
    nowhere = struct.pack("=BBH", 1, 0, 0) + attribute(1, b"nowhere\0") + attribute(2, b"x\0")
    with entered(site.gateway), pytest.raises(KernelError, match="rule nowhere x: ENOENT"):
        send_batch(message(NFTABLES | 6, 0xC01, nowhere))


def test_chains_that_cannot_be_listed_are_no_failure(site, monkeypatch, capsys):
    def refuse(_ours):
        raise KernelError(errno.EPERM, "a netlink dump", "nftables chains")

    monkeypatch.setattr(worker, "foreign_base_chains", refuse)
    mine = os.sched_getaffinity(0)
    try:
        with entered(site.gateway):
            code = worker.main(["--node", "gw1", "--config", str(LAB / "cluster.yaml")])
    finally:
        os.sched_setaffinity(0, mine)
    result = parse_result(capsys.readouterr().out.encode())
    assert code == 0
    assert result is not None
    assert result.ok
    assert result.foreign[0].startswith("foreign chains are unknown: ")
    assert result.foreign_drops == ()


@pytest.mark.ci
def test_two_loads_at_once_do_not_mix(site):
    """A load may be asked to retry, but the kernel always ends up with one complete policy."""
    results: list[Any] = []
    files = [site.run_root / f"{n}.yaml" for n in range(4)]
    for number, file in enumerate(files):
        file.write_text(f"{SMALL}rules:\n- {{action: drop, comment: policy {number}}}\n")
    threads = [
        threading.Thread(target=lambda f=file: results.append(site.apply(f))) for file in files
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert any(result.ok for result in results)
    for result in results:
        assert result.ok or "running" in result.error or "already" in result.error, result.error
    assert site.apply(verify=True).ok


def test_nft_says_what_it_refuses(site):
    with entered(site.gateway), Nftables() as nft:
        with pytest.raises(NftError, match="ENOENT") as caught:
            nft.list_objects("table", family="inet", name="nowhere")
        assert "No such file or directory" in caught.value.message
        rule = {"family": "inet", "table": "hafw_policy", "chain": "nowhere", "expr": []}
        with pytest.raises(NftError, match="nft add") as caught:
            nft.json_cmd({"nftables": [{"add": {"rule": rule}}]})
        assert '"chain": "nowhere"' in str(caught.value)


def test_a_dry_run_changes_nothing_and_a_transaction_is_all_or_nothing(site):
    table = {"table": {"family": "inet", "name": "t_dry"}}
    bad = {"rule": {"family": "inet", "table": "t_dry", "chain": "nowhere", "expr": []}}
    with entered(site.gateway), Nftables() as nft:
        nft.json_cmd({"nftables": [{"add": table}]}, dry_run=True)
        assert "t_dry" not in table_names(nft)
        with pytest.raises(NftError):
            nft.json_cmd({"nftables": [{"add": table}, {"add": bad}]})
        assert "t_dry" not in table_names(nft)
        nft.json_cmd({"nftables": [{"add": table}]})
        assert "t_dry" in table_names(nft)
        nft.json_cmd({"nftables": [{"delete": table}]})


def many_rules(folder, count, *, bad=None):
    """Write a policy of `count` rules, each of which compiles to two nft rules.

    The file is JSON, which is parsed much faster than YAML.
    """
    rules: list[dict[str, Any]] = [
        {
            "from": "lan",
            "to": "wan",
            "source": [f"10.{n // 250}.{n % 250}.0/24"],
            "services": ["http", "https"],
            "action": "accept",
            "comment": f"rule {n}",
        }
        for n in range(count)
    ]
    if bad is not None:
        nowhere = {"op": "==", "left": {"meta": {"key": "mark"}}, "right": "@nowhere"}
        rules[bad]["nft"] = [{"match": nowhere}]
    text = json.dumps({"zones": {"lan": ["lan"], "wan": ["wan"]}, "rules": rules}, indent=0)
    file = folder / "many.json"
    file.write_text(text)
    return file


def test_twenty_thousand_rules_are_loaded(site):
    result = site.apply(many_rules(site.run_root, 10_000))
    assert result.ok, result.error
    with entered(site.gateway):
        assert sum(each.count(b"rules.") for each in kernel_contents().elements) >= 20_000
    assert site.apply(verify=True).ok


def test_the_one_bad_rule_of_many_is_found(site):
    before = site.digest()
    result = site.apply(many_rules(site.run_root, 3_000, bad=1_777))
    assert not result.ok
    assert "rules.1777: nft refuses this: " in result.error
    assert result.error.split(":")[1].isdigit()
    assert site.digest() == before


def test_the_worker_keeps_to_the_policy_cpu(site):
    """Samples during a load show the worker on the first CPU only. The last CPU is for the
    lease.
    """
    online = sorted(os.sched_getaffinity(0))
    if len(online) < 2:
        pytest.skip("one CPU: nothing to keep apart")
    file = many_rules(site.run_root, 2_000)
    with entered(site.gateway):
        worker = subprocess.Popen(
            worker_command(LAB / "cluster.yaml", "gw1", file), stdout=subprocess.DEVNULL
        )
    seen: set[frozenset[int]] = set()
    while worker.poll() is None:
        try:
            seen.add(frozenset(os.sched_getaffinity(worker.pid)))
        except ProcessLookupError:
            break
        time.sleep(0.01)
    assert worker.wait() == 0
    assert frozenset({online[0]}) in seen
    assert seen <= {frozenset({online[0]}), frozenset(online)}


def test_a_load_that_takes_too_long_is_given_up(site):
    before = site.digest()
    # A fast machine needs twenty times the timeout to read this, so it never reaches the kernel.
    result = site.apply(many_rules(site.run_root, 10_000), timeout_s=0.2)
    assert (result.ok, result.error) == (False, "the policy worker took more than 0.2 s")
    assert site.digest() == before


_TICKS = """
import os, sys, time
os.sched_setaffinity(0, {int(sys.argv[1])})
os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(10))
print("ready", flush=True)
worst, due = 0.0, time.monotonic()
while os.getppid() == int(sys.argv[2]):
    due += 0.005
    time.sleep(max(0.0, due - time.monotonic()))
    late = time.monotonic() - due
    if late > worst:
        worst = late
        print(f"{worst * 1e3:.2f}", flush=True)
    due = max(due, time.monotonic() - 0.005)
"""


@pytest.mark.long
def test_a_load_leaves_the_lease_cpu_alone(site):
    """A real-time loop on the last CPU ticks every 5 ms while 20,000 rules are loaded.

    On the worker's CPU, it would be delayed by more than 100 ms (about 7.5 us per rule).
    """
    online = sorted(os.sched_getaffinity(0))
    if len(online) < 2:
        pytest.skip("one CPU: nothing to keep apart")
    file = many_rules(site.run_root, 10_000)
    worst_ms = _worst_tick_ms(site, file, online[-1])
    assert_in_time(worst_ms < 40, f"a tick was {worst_ms} ms late")


def _worst_tick_ms(site, policy, cpu):
    ticks = subprocess.Popen(
        [sys.executable, "-c", _TICKS, str(cpu), str(os.getpid())],
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert ticks.stdout is not None
        assert ticks.stdout.readline() == "ready\n"
        assert site.apply(policy).ok
    finally:
        ticks.kill()
        text, _ = ticks.communicate()
    return max(float(line) for line in text.split())


def test_a_helper_is_loaded_or_its_absence_is_named(site):
    result = site.apply(f"{SMALL}helpers: {{sip: 5060}}", check=True)
    assert result.ok == HAS_SIP
    assert result.ok or "helpers.sip: this kernel lacks the conntrack helper" in result.error
