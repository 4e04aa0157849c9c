"""Dry-run a policy by loading it into an empty network namespace. Shell.

`hafwctl check` does this for the parts in nft syntax or JSON, with ``unshare -Urn python -m
hafw.policy.loader.dry_run``, which needs no root. Not every machine allows such namespaces, and a
laptop may lack a gateway's interfaces, so the check can be inconclusive.
"""

from __future__ import annotations

import errno
import os
import pickle
import re
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import msgspec

from hafw.base.errors import ConfigError, ConfigProblem, HafwError
from hafw.base.process.runner import ProcessSpec, run_process
from hafw.config.document import Document, locate
from hafw.config.model import ClusterConfig
from hafw.kernel.netns import empty_namespace, entered
from hafw.kernel.nft.dump import TableContents, read_tables
from hafw.kernel.nft.libnftables import Nftables, NftError
from hafw.kernel.nft.queue import Queue, write_queues
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.compiler.expressions import PIECE_INFIX
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.handoff_hints import classifier_queues
from hafw.policy.compiler.inspection import INSPECT_QUEUE
from hafw.policy.compiler.names import POLICY_TABLE, TABLES, ZONE_CHAIN_PREFIX
from hafw.policy.nft_files import guards, load
from hafw.policy.nft_files.fast_path import FileObstacles, file_obstacles
from hafw.policy.schema.model import Nat, Policy

DRY_RUN_S_MAX = 20.0
_LOCAL_ERRORS = ("Interface does not exist", "Message too long", "Operation not permitted")
"""nft errors caused by this machine, for rules that root on a gateway may well be able to load."""
TRANSACTION_RULES = 1000
"""Larger transactions need more memory. With each one, the kernel validates the whole table."""
_RULES_PER_DECLARATION_MIN = 4
_NEEDS_FIRST_TRANSACTION = re.compile(rb'"(?:set|map|vmap|meter|concat)":')
"""Anonymous sets are numbered in the order of their creation, and nft 1.0.6 fails on limits in a
set from an earlier transaction."""


def split_transactions(document: dict[str, Any]) -> list[dict[str, Any]]:
    """Split a large compiled policy into transactions that together build the same tables.

    libnftables needs about 16 KiB for each rule of a transaction. The simple rules at the end of
    each zone's chain, and of each piece of a long chain, are therefore appended later.
    """
    first = []
    later = []
    closed_chains = set()
    declarations = 0
    for command in reversed(document["nftables"]):
        rule = command.get("add", {}).get("rule")
        if rule is None:
            declarations += 1
        elif _has_policy_rules(rule["chain"]) and rule["chain"] not in closed_chains:
            if not _NEEDS_FIRST_TRANSACTION.search(msgspec.json.encode(rule["expr"])):
                later.append(command)
                continue
            closed_chains.add(rule["chain"])
        first.append(command)
    # Before each transaction, libnftables reads all chains, sets and objects back.
    size = max(TRANSACTION_RULES, _RULES_PER_DECLARATION_MIN * declarations)
    if len(later) <= size:
        return [document]
    first.reverse()
    later.reverse()
    parts = [later[start : start + size] for start in range(0, len(later), size)]
    return [{"nftables": commands} for commands in (first, *parts)]


def _has_policy_rules(chain: str) -> bool:
    """Return True for a chain that holds nothing but a share of the policy's rules."""
    return PIECE_INFIX in chain or chain.startswith(ZONE_CHAIN_PREFIX)


@dataclass(frozen=True, slots=True)
class DryRun:
    """A test load of one gateway's policy into an empty network namespace."""

    source: Document
    policy: Policy
    cluster: ClusterConfig
    node: str
    numbers: list[int] | None = None
    """The original index of each rule, if `policy` has only some of the source's rules."""

    def run(self, document: dict[str, Any]) -> TableContents:
        """Load the compiled policy and its nft files into an empty namespace, and return the
        tables.

        Raises ConfigError naming the part of the policy that nft refuses, or NftError if there is
        none.
        """
        transactions = split_transactions(document)
        if len(transactions) > 1:
            with suppress(NftError):  # Only the whole document decides that a policy is invalid.
                return self._load(transactions)
        return self._load([document])

    def _load(self, transactions: list[dict[str, Any]]) -> TableContents:
        """Do the work of `run`. nft's errors are located only if there is a single transaction."""
        with empty_namespace() as scratch:
            # A context created inside loads there, but still resolves interface names out here.
            with entered(scratch):
                nft = Nftables()
            with nft:
                try:
                    for transaction in transactions:
                        nft.json_cmd(transaction)
                except NftError as error:
                    if len(transactions) > 1:
                        raise
                    raise self._locate_error(nft, error) from None
                with entered(scratch):
                    write_queues(
                        POLICY_TABLE,
                        policy_queues(self.policy) if self.numbers is None else {},
                    )
                    if not load.uses_nft_syntax(self.policy):
                        return read_tables(TABLES)
                site = GatewayView(self.policy, self.cluster, self.node)
                return load.load_nft_files(nft, scratch, site, self._rule_error)

    def _rule_error(self, number: int, key: str, message: str) -> ConfigError:
        """Return a ConfigError located at a key of one rule in the policy file."""
        path = "rules", self.numbers[number] if self.numbers else number, key
        return ConfigError(self.source.file, [locate(self.source, path, message, None)])

    def _locate_error(self, nft: Nftables, error: NftError) -> HafwError:
        """Return an error located at the part of the policy that nft refuses, or `error` if none
        is found.
        """
        path = find_culprit(self.policy, lambda part: self._refused(nft, part))
        if path is None:
            return error
        parts = tuple(int(p) if p.isdigit() else p for p in path.split("."))
        message = f"nft refuses this: {error.message}"
        if self.numbers is not None:
            return (
                self._rule_error(int(parts[1]), "nft", message) if parts[0] == "rules" else error
            )
        hint = None
        if parts[0] == "helpers" and os.strerror(errno.ENOENT) in error.message:
            message = "this kernel lacks the conntrack helper"
            hint = "remove the helper, or use a kernel that has it, such as Debian's"
        return ConfigError(self.source.file, [locate(self.source, parts, message, hint)])

    def _refused(self, nft: Nftables, policy: Policy) -> bool:
        """Return True if nft refuses the compiled policy in a dry run."""
        try:
            nft.json_cmd(compile_policy(policy, self.cluster, self.node), dry_run=True)
        except NftError:
            return True
        return False


def check_nft_syntax(source: Document, policy: Policy, cluster: ClusterConfig) -> bool:
    """Return whether `try_nft_syntax` is conclusive. Raises ConfigError."""
    return try_nft_syntax(source, policy, cluster) is not None


def try_nft_syntax(
    source: Document, policy: Policy, cluster: ClusterConfig
) -> FileObstacles | None:
    """Load the policy's nft files and conditions in a subprocess with its own namespace.

    Return their obstacles to the fast path, or None if the check is inconclusive. Raise
    ConfigError if they are invalid.
    """
    numbers = [number for number, rule in enumerate(policy.rules) if rule.nft or rule.jump]
    if not (numbers or policy.nft):
        return FileObstacles()
    guards.check_text(policy.nft_text)
    rules = [policy.rules[number] for number in numbers]
    tried = policy.model_copy(update={"rules": rules, "nat": Nat(), "helpers": {}, "marks": []})
    node = next(name for name, node in cluster.nodes.items() if node.role == "gateway")
    as_root = ["unshare", "-Urn"] if os.geteuid() else []
    command = [*as_root, sys.executable, "-P", "-m", "hafw.policy.loader.dry_run"]
    task = pickle.dumps(DryRun(source, tried, cluster, node, numbers))
    done = run_process(ProcessSpec(command, DRY_RUN_S_MAX, task))
    if done.error:
        return None
    with suppress(msgspec.MsgspecError):
        file, found, obstacles = msgspec.json.decode(
            done.stdout, type=tuple[str, list[ConfigProblem], FileObstacles | None]
        )
        if problems := [
            problem for problem in found if not problem.message.endswith(_LOCAL_ERRORS)
        ]:
            raise ConfigError(file, problems)
        return obstacles
    return None


def find_culprit(policy: Policy, refused: Callable[[Policy], bool]) -> str | None:
    """Find by bisection the part of a policy that nft refuses, and return its dotted path.

    nft's JSON errors have no position. Each step tries half as many parts, so the search costs
    about one full dry run. Returns None if no part is refused by itself, or if even the empty
    policy is.
    """
    if refused(_only(policy, set())):
        return None
    parts = _parts(policy)
    while len(parts) > 1:
        half = parts[: len(parts) // 2]
        parts = half if refused(_only(policy, set(half))) else parts[len(half) :]
    return parts[0] if parts and refused(_only(policy, set(parts))) else None


def _parts(policy: Policy) -> list[str]:
    """Return the dotted paths of all helpers, rules, NAT rules and marks of a policy."""
    return [
        *(f"helpers.{name}" for name in policy.helpers),
        *(f"rules.{number}" for number in range(len(policy.rules))),
        *(f"nat.{key}.{number}" for key, items in policy.nat for number in range(len(items))),
        *(f"marks.{number}" for number in range(len(policy.marks))),
    ]


def _only(policy: Policy, parts: set[str]) -> Policy:
    """Return a copy of the policy that has only the given helpers, rules, NAT rules and marks."""

    def kept(path: str, items: list[Any]) -> list[Any]:
        """Return the items of a policy section whose paths are among the chosen parts."""
        return [item for number, item in enumerate(items) if f"{path}.{number}" in parts]

    nat = policy.nat.model_copy(update={k: kept(f"nat.{k}", items) for k, items in policy.nat})
    helpers = {n: ports for n, ports in policy.helpers.items() if f"helpers.{n}" in parts}
    changes = {"rules": kept("rules", policy.rules), "nat": nat, "helpers": helpers}
    return policy.model_copy(update=changes | {"marks": kept("marks", policy.marks)})


def main() -> None:
    """Run the pickled dry run from standard input, and print what it finds as JSON."""
    trial = pickle.load(sys.stdin.buffer)
    try:
        compiled = compile_policy(trial.policy, trial.cluster, trial.node)
        obstacles = file_obstacles(trial.cluster, trial.node, compiled, trial.run(compiled))
        sys.stdout.buffer.write(msgspec.json.encode(("", [], obstacles)))
    except ConfigError as error:
        sys.stdout.buffer.write(msgspec.json.encode((error.file, error.problems, None)))


if __name__ == "__main__":
    main()


def policy_queues(policy: Policy) -> dict[str, Queue]:
    """Return the queues of the classifiers and of the inspection engine, by their chains."""
    queues = {chain: Queue(*settings) for chain, settings in classifier_queues(policy).items()}
    if policy.inspects:
        engine = policy.inspection
        queues[INSPECT_QUEUE] = Queue(engine.queue, engine.fail == "accept", engine.queues)
    return queues
