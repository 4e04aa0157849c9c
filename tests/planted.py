"""Plant mistakes in copies of the tree, one at a time, and require that a test of CI catches each.

Run `python -m tests.planted [NAME]...` as root in an installed checkout. A mistake counts as
caught only if a test fails in its body, and the same test passes once the mistake is removed.
The logs are in build/planted.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from queue import SimpleQueue
from xml.etree import ElementTree

from hafw.status.layout import table
from tests.support.fast_path_machines import kernel_has
from tests.support.paths import ROOT

LOGS = ROOT / "build/planted"
COPIES = 2
"""How many copies of the tree are tested side by side."""
DIFFERENTIAL = "tests/integration/sync/fastpath/test_fast_path_differential.py"
EDGES = "tests/integration/hafw/policy/test_policy_edges.py"
ORDER = "tests/integration/hafw/policy/test_policy_order.py"
VERDICTS = "tests/integration/hafw/policy/test_policy_verdicts.py"


@dataclass(frozen=True)
class Mistake:
    """The replacement of `right` by `wrong` in `file`, and the tests that must notice it."""

    area: str
    name: str
    file: str
    right: str
    wrong: str
    tests: str
    needs: str = ""
    """A feature of the kernel without which the mistake does no harm."""

    def apply(self, source):
        count = source.count(self.right)
        if count != 1:
            raise ValueError(f"{self.name}: {self.file} has {self.right!r} {count} times")
        return source.replace(self.right, self.wrong)


MISTAKES = (
    Mistake(
        "lease",
        "lease-counts-from-the-grant",
        "cluster/lease/proposer.py",
        "return request.sent_ns + self._view.params.shorter(",
        "return now_ns + self._view.params.shorter(",
        "tests/unit/cluster/lease/test_core.py",
    ),
    Mistake(
        "lease",
        "renewal-shortens-a-long-grant",
        "cluster/lease/acceptor.py",
        "until_ns = max(until_ns, self.until_ns)",
        "pass",
        "tests/unit/cluster/lease/test_acceptor.py",
    ),
    Mistake(
        "gate",
        "old-holder-sends-in-a-handover",
        "bpf/gate.bpf.c",
        "is_open = now_ns < READ_ONCE(gate->announce_ns);",
        "is_open = now_ns < READ_ONCE(gate->accept_ns);",
        "tests/integration/cluster/gate/test_gate_programs.py",
    ),
    Mistake(
        "gate",
        "backup-sends-from-an-ipv6-vip",
        "bpf/own_packets.bpf.c",
        "offsetof(struct ipv6hdr, saddr)",
        "offsetof(struct ipv6hdr, daddr)",
        "tests/integration/cluster/gate/test_gate_programs.py",
    ),
    Mistake(
        "replication",
        "older-delta-replaces-a-newer",
        "sync/groups/replica.py",
        "if record is not None and version < record.version:",
        "if record is not None and version.epoch < record.version.epoch:",
        "tests/unit/sync/groups/test_replica.py",
    ),
    Mistake(
        "replication",
        "replica-lacks-the-nat-port",
        "sync/conntrack/requests.py",
        "reply.sport if _has_icmp(orig) else reply.dport",
        "reply.sport if _has_icmp(orig) else orig.sport",
        "tests/integration/sync/conntrack/test_ctnetlink.py",
    ),
    Mistake(
        "compiler",
        "exception-tests-the-wrong-address",
        "hafw/policy/compiler/matches.py",
        'none_of("daddr", rule.except_destination',
        'none_of("saddr", rule.except_destination',
        "tests/integration/hafw/policy/test_policy_rules.py",
    ),
    Mistake(
        "compiler",
        "rule-overtakes-one-for-several-zones",
        "hafw/policy/compiler/ordering.py",
        "overlapping = self._unrestricted[packet_field]",
        "overlapping = 0",
        ORDER,
    ),
    Mistake(
        "compiler",
        "limit-hides-the-next-rule-in-a-map",
        "hafw/policy/compiler/verdict_maps.py",
        "if first is rule or not rules[first.number].limit:",
        "if first:",
        "tests/integration/hafw/policy/test_policy_rules.py"
        "::test_a_packet_beyond_a_limit_in_a_map_meets_the_next_rule_for_its_key",
    ),
    Mistake(
        "compiler",
        "forged-source-chooses-the-zone",
        "hafw/policy/compiler/peer_access.py",
        'table.rule(_FOREIGN_SOURCE, count("spoofed"), DROP)',
        "table.rule(_FOREIGN_SOURCE, goto(ROUTED))",
        EDGES,
    ),
    Mistake(
        "policy tests",
        "model-ignores-a-port-forward",
        "hafw/policy/model/interpreter.py",
        "state.translated |= where & ~unchanged",
        "pass",
        "tests/integration/hafw/policy/test_model_agrees.py",
    ),
    Mistake(
        "policy tests",
        "tests-ignore-the-chosen-uplink",
        "hafw/policy/testing/run.py",
        "self._follow_marks(gateway, tester, outbound, internet)",
        "pass",
        VERDICTS,
    ),
    Mistake(
        "compiler",
        "competing-route-bypasses-a-zone",
        "hafw/policy/compiler/filter.py",
        "    add_route_checks(table, site)\n",
        "",
        EDGES,
    ),
    Mistake(
        "compiler",
        "invalid-packets-are-only-counted",
        "hafw/policy/compiler/cluster_rules.py",
        'count("invalid"), DROP)',
        'count("invalid"))',
        "tests/integration/hafw/policy/test_policy_traffic.py"
        "::test_an_invalid_packet_is_not_forwarded",
    ),
    Mistake(
        "fast path",
        "cache-outlives-a-change",
        "bpf/fast_path.bpf.c",
        "decision->generation == READ_ONCE(page.generation) &&",
        "",
        "tests/integration/sync/fastpath/test_fast_path_frames.py",
    ),
    Mistake(
        "fast path",
        "hop-limit-is-not-decremented",
        "bpf/fast_path.bpf.c",
        "ip6->hop_limit--;",
        "",
        "tests/integration/sync/fastpath/test_fast_path_frames.py",
    ),
    Mistake(
        "fast path",
        "decrypted-packets-are-learned",
        "bpf/fast_path.bpf.c",
        "&& kernel_skb->active_extensions)",
        "&& false)",
        f"{DIFFERENTIAL}::test_machine[esp]",
        needs="esp",
    ),
    Mistake(
        "fast path",
        "egress-chains-are-harmless",
        "hafw/kernel/nft/bypassed_chains.py",
        "elif is_netdev:",
        "elif False:",
        f"{DIFFERENTIAL}::test_machine[egress-chain]",
    ),
    Mistake(
        "fast path",
        "tc-is-harmless",
        "hafw/features/network/fast_path_obstacles.py",
        "= _tc_obstacles(served, links)",
        "= {}",
        f"{DIFFERENTIAL}::test_machine[bypassed-filter]",
    ),
    Mistake(
        "fast path",
        "reset-counts-without-conntrack",
        "bpf/fast_path.bpf.c",
        "!windows->is_in_doubt && last_accepted_reset(ct);",
        "true;",
        f"{DIFFERENTIAL}::test_resets",
    ),
    Mistake(
        "fast path",
        "inexact-reset-counts-after-a-gib",
        "bpf/fast_path.bpf.c",
        "windows->has_drifted = true;",
        "",
        f"{DIFFERENTIAL}::test_resets",
    ),
    Mistake(
        "fast path",
        "counters-are-harmless",
        "hafw/kernel/nft/bypassed_chains.py",
        " and self._is_iptables and ",
        " and ",
        f"{DIFFERENTIAL}::test_machine[counter]",
    ),
    Mistake(
        "fast path",
        "marked-packets-are-learned",
        "bpf/fast_path.bpf.c",
        "(is_ordinary(skb, packet) ?",
        "(skb->mark || is_ordinary(skb, packet) ?",
        f"{DIFFERENTIAL}::test_machine[marked-route]",
    ),
)


def run_in(tree, log, *argv):
    """Run a command that imports from the copy, as its children do, and return its exit code."""
    environment = os.environ | {"PYTHONPATH": str(tree)}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    done = subprocess.run(argv, cwd=tree, env=environment, stdout=log, stderr=log, check=False)
    return done.returncode


def write_source(file, text):
    file.write_text(text)
    # Python would not notice a change of equal size within the same second.
    for bytecode in file.parent.glob(f"__pycache__/{file.stem}.*"):
        bytecode.unlink()


@contextmanager
def planted(tree, mistake):
    file = tree / mistake.file
    source = file.read_text()
    objects = {path: path.read_bytes() for path in tree.glob("hafw/kernel/bpf_objects/*.o")}
    write_source(file, mistake.apply(source))
    try:
        yield
    finally:
        write_source(file, source)
        for path, content in objects.items():  # This saves compiling the right source again.
            path.write_bytes(content)


def run_tests(tree, log, tests):
    """Build and test the copy. Return "passed", "failed" or an error, and the failed test."""
    if run_in(tree, log, sys.executable, "bpf/build.py"):
        return "BUILD ERROR", ""
    results = tree / "results.xml"
    results.unlink(missing_ok=True)
    python = tree / "tests/world" if tests.startswith("tests/integration/") else sys.executable
    options = ["-xq", "--tb=short", "-m", "runs(part='ci')", f"--junitxml={results}"]
    code = run_in(tree, log, python, "-m", "pytest", *options, tests)
    if code == 0:
        return "passed", ""
    # JUnit reports a problem in the collection or in a fixture as an `error`, not as a `failure`.
    case = ElementTree.parse(results).find(".//testcase[failure]") if results.exists() else None
    if code != 1 or case is None:
        return "TEST ERROR", ""
    file = Path(tests.partition("::")[0])
    classes = case.get("classname").split(".")[len(file.parts) :]
    return "failed", "::".join([str(file), *classes, case.get("name")])


def check(tree, log, mistake):
    """Return "caught" or what happened instead, and the test that failed."""
    with planted(tree, mistake):
        outcome, test = run_tests(tree, log, mistake.tests)
    if outcome != "failed":
        return "SURVIVED" if outcome == "passed" else outcome, ""
    control, _ = run_tests(tree, log, test)
    return "caught" if control == "passed" else "FAILS WITHOUT IT", test


def copy_checkout(tree):
    """Copy the checkout with BPF objects that match its sources, and return the copy."""
    ignored = shutil.ignore_patterns(".*", "build", "dist")
    shutil.copytree(ROOT, tree, symlinks=True, ignore=ignored)
    (tree / ".venv").symlink_to(sys.prefix)
    (tree / ".git").symlink_to(ROOT / ".git")  # Some tests read earlier releases.
    subprocess.run([sys.executable, tree / "bpf/build.py"], check=True)
    return tree


def check_in_free_tree(trees, mistake):
    """Check a mistake in a copy from the queue `trees`, and return its row of the table."""
    tree = trees.get()
    began = time.monotonic()
    try:
        with (LOGS / f"{mistake.name}.log").open("w") as log:
            outcome, test = check(tree, log, mistake)
    finally:
        trees.put(tree)
    sys.stderr.write(f"{mistake.name}: {outcome}\n")
    return mistake.area, mistake.name, outcome, f"{time.monotonic() - began:.0f}", test


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.planted", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME")
    mistakes = {mistake.name: mistake for mistake in MISTAKES}
    names = parser.parse_args().names
    if not names:
        names = [name for name in mistakes if kernel_has(mistakes[name].needs)]
        for name in mistakes.keys() - names:
            sys.stderr.write(f"{name}: NOT RUN, this kernel lacks {mistakes[name].needs}\n")
    if not set(names) <= set(mistakes):
        parser.error(f"unknown mistake; choose from {', '.join(mistakes)}")
    LOGS.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="hafw-planted-") as scratch:
        trees = SimpleQueue()
        for number in range(COPIES):
            trees.put(copy_checkout(Path(scratch, str(number))))
        with ThreadPoolExecutor(COPIES) as pool:
            rows = list(pool.map(lambda name: check_in_free_tree(trees, mistakes[name]), names))
    caught = sum(outcome == "caught" for _, _, outcome, _, _ in rows)
    lines = table(("area", "mistake", "result", "seconds", "failed test"), rows)
    lines.append(f"{caught} of {len(rows)} caught; the logs are in {LOGS}")
    sys.stdout.write("\n".join(lines) + "\n")
    return 0 if caught == len(rows) else 1


if __name__ == "__main__":
    sys.exit(main())
