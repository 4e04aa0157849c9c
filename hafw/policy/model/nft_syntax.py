"""Have nft translate a policy's nft files and conditions to JSON. Shell.

hafw has no parser for nft's syntax. The text is loaded into an empty network namespace, as in a
dry run, and listed again. Without root, a subprocess does that in a user namespace.
"""

from __future__ import annotations

import os  # noqa: TID251 - a shell
import pickle
import sys
from collections.abc import Iterator

import msgspec

from hafw.base.errors import ConfigError, HafwError
from hafw.base.process.runner import ProcessSpec, run_process
from hafw.config.document import parse_document
from hafw.config.model import ClusterConfig
from hafw.kernel.netns import empty_namespace, entered
from hafw.kernel.nft.event_masks import with_listable_masks
from hafw.kernel.nft.libnftables import Nftables
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.compiler.expressions import Expression
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.loader.dry_run import DRY_RUN_S_MAX
from hafw.policy.nft_files.load import load_nft_files, uses_nft_syntax
from hafw.policy.schema.model import Nat, Policy, Rule
from hafw.policy.trace.locations import RuleLocations

_WITH_HANDLES = 1 << 2 | 1 << 3 | 1 << 11
"""NFT_CTX_OUTPUT_STATELESS, _HANDLE and _TERSE."""


def read_nft_syntax(site: GatewayView) -> list[Expression] | None:
    """Return the chains, rules and sets that are written in nft syntax, or None if nft cannot."""
    policy = site.policy
    if not uses_nft_syntax(policy):
        return []
    unused = Rule.model_validate({"action": "drop", "disabled": True})  # It keeps the numbers.
    rules = [rule if rule.nft or rule.jump else unused for rule in policy.rules]
    short = policy.model_copy(update={"rules": rules, "nat": Nat(), "helpers": {}, "marks": []})
    if not os.geteuid():
        try:
            return list(_listing(short, site.cluster, site.name))
        except (HafwError, OSError):
            return None
    command = ["unshare", "-Urn", sys.executable, "-P", "-m", __name__]
    task = pickle.dumps((short, site.cluster, site.name))
    done = run_process(ProcessSpec(command, DRY_RUN_S_MAX, task))
    try:
        return msgspec.json.decode(done.stdout, type=list[Expression])
    except msgspec.DecodeError:
        return None


def _listing(policy: Policy, cluster: ClusterConfig, node: str) -> Iterator[Expression]:
    """Load a policy, and yield what its nft syntax has added. Raises HafwError."""
    document = with_listable_masks(compile_policy(policy, cluster, node, merged=False))
    with empty_namespace() as scratch:
        with entered(scratch):
            nft = Nftables()
        with nft:
            nft.json_cmd(document)
            compiled = set(map(_identity, nft.list_objects("ruleset")))
            site = GatewayView(policy, cluster, node)
            load_nft_files(nft, scratch, site, lambda *_: ConfigError("policy", []))
            listed = nft.list_objects("ruleset")
            text = nft.text_cmd("list ruleset", "the nft files", _WITH_HANDLES)
    places = RuleLocations(text, parse_document("policy", "{}"), policy.nft_text)
    for item in listed:
        if _identity(item) not in compiled:
            if rule := item.get("rule"):
                rule["origin"] = places.of_rule(rule["family"], rule["table"], rule["handle"]).name
            yield item


def _identity(item: Expression) -> tuple[object, ...]:
    """Return what tells an object of a listing from all others."""
    [(kind, body)] = item.items()
    return kind, body["family"], body.get("table"), body["handle"]


if __name__ == "__main__":
    sys.stdout.buffer.write(msgspec.json.encode(list(_listing(*pickle.load(sys.stdin.buffer)))))
