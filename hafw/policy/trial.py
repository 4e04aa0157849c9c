"""Whether the kernel takes a policy: it is loaded into an empty network namespace. Shell.

`hafwctl check` asks that of what is written in nft's words or JSON, by ``unshare -Urn python -m
hafw.policy.trial``, which needs no root. Not every machine lets people make such namespaces, and a
notebook may lack what a gateway has, so no answer is an answer, too.
"""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import msgspec

from hafw.config.document import Document, locate
from hafw.config.model import ClusterConfig
from hafw.errors import ConfigError, ConfigProblem, HafwError
from hafw.kernel.netns import empty_namespace, entered
from hafw.kernel.nft_dump import TableContents, read_tables
from hafw.kernel.nft_queue import write_queues
from hafw.kernel.nftables import Nftables, NftError
from hafw.policy.compile import compile_policy
from hafw.policy.culprit import find_culprit
from hafw.policy.door import entry, guards
from hafw.policy.file.model import Nat, Policy
from hafw.policy.tables.names import POLICY_TABLE, TABLES
from hafw.policy.tables.site import Site
from hafw.policy.tables.wishes import queues

TRIAL_S_MAX = 20.0
_NOT_HERE = ("Interface does not exist", "Message too long", "Operation not permitted")
"""nft's words for what a gateway's root may well load."""


@dataclass(frozen=True, slots=True)
class Trial:
    source: Document
    policy: Policy
    cluster: ClusterConfig
    node: str
    numbers: list[int] | None = None
    """Those that the policy's rules have in the source, if it has only some."""

    def run(self, document: dict[str, Any]) -> TableContents:
        """What the kernel has of it. Raises ConfigError that names the part of the policy that nft
        refuses, or NftError if it is none."""
        with empty_namespace() as apart:
            # Made inside, a context loads inside; device names it still looks up out here.
            with entered(apart):
                nft = Nftables()
            with nft:
                try:
                    # In one piece: nft 1.0.6 fails at limits in a set of an earlier transaction.
                    nft.json_cmd(document)
                except NftError as error:
                    raise self._blamed(nft, error) from None
                with entered(apart):
                    write_queues(POLICY_TABLE, queues(self.policy) if self.numbers is None else {})
                    if not entry.is_used(self.policy):
                        return read_tables(TABLES)
                site = Site(self.policy, self.cluster, self.node)
                return entry.enter(nft, apart, site, self._of_rule)

    def _of_rule(self, number: int, key: str, message: str) -> ConfigError:
        path = "rules", self.numbers[number] if self.numbers else number, key
        return ConfigError(self.source.file, [locate(self.source, path, message, None)])

    def _blamed(self, nft: Nftables, error: NftError) -> HafwError:
        path = find_culprit(self.policy, lambda part: self._refused(nft, part))
        if path is None:
            return error
        parts = tuple(int(p) if p.isdigit() else p for p in path.split("."))
        message = f"nft refuses this: {error.message}"
        if self.numbers is not None:
            return self._of_rule(int(parts[1]), "nft", message) if parts[0] == "rules" else error
        return ConfigError(self.source.file, [locate(self.source, parts, message, None)])

    def _refused(self, nft: Nftables, policy: Policy) -> bool:
        try:
            nft.json_cmd(compile_policy(policy, self.cluster, self.node), dry_run=True)
        except NftError:
            return True
        return False


def try_words(source: Document, policy: Policy, cluster: ClusterConfig) -> bool:
    """Raises ConfigError if nft refuses what is written for it. False if nobody could be asked."""
    numbers = [number for number, rule in enumerate(policy.rules) if rule.nft or rule.jump]
    if not (numbers or policy.nft):
        return True
    guards.check_text(policy.nft_text)
    rules = [policy.rules[number] for number in numbers]
    tried = policy.model_copy(update={"rules": rules, "nat": Nat(), "helpers": {}, "marks": []})
    node = next(name for name, node in cluster.nodes.items() if node.role == "gateway")
    as_root = ["unshare", "-Urn"] if os.geteuid() else []
    with suppress(OSError, subprocess.SubprocessError, msgspec.MsgspecError):
        done = subprocess.run(
            [*as_root, sys.executable, "-P", "-m", "hafw.policy.trial"],
            input=pickle.dumps(Trial(source, tried, cluster, node, numbers)),
            capture_output=True,
            timeout=TRIAL_S_MAX,
            check=True,
        )
        if not done.stdout:
            return True
        file, found = msgspec.json.decode(done.stdout, type=tuple[str, list[ConfigProblem]])
        if problems := [problem for problem in found if not problem.message.endswith(_NOT_HERE)]:
            raise ConfigError(file, problems)
    return False


def main() -> None:
    trial = pickle.load(sys.stdin.buffer)
    try:
        trial.run(compile_policy(trial.policy, trial.cluster, trial.node))
    except ConfigError as error:
        sys.stdout.buffer.write(msgspec.json.encode((error.file, error.problems)))


if __name__ == "__main__":
    main()
