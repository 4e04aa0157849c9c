"""hafwctl policy: show the policy, or import one from another firewall."""

from __future__ import annotations

from pathlib import Path

import click
import msgspec

from hafw.base.errors import RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.cli.policy.common import local_gateway
from hafw.cli.policy.import_firewall import import_
from hafw.cli.scope import find_scope, require_root, scope_options
from hafw.cli.show.outcome import print_document
from hafw.cli.show.render import format_option, print_rows
from hafw.config.load import parse_cluster
from hafw.ledger.revisions import read_revision
from hafw.policy.sources import unpack
from hafw.status.model import PolicyRow

_HEADINGS = {"generation": "revision", "rules": "kernel_rules"}
"""The headings that people get in place of the keys for scripts."""


@click.group(commands=[import_])
def policy() -> None:
    """Show the policy, or import one from another firewall.

    To change the policy, use `hafwctl config`.
    """


@policy.command()
@click.argument("revision", required=False, type=click.IntRange(0, 1 << 32))
@click.option("--text", is_flag=True, help="Print the policy.yaml in force.")
@click.option(
    "--counters", is_flag=True, help="List the rules and NAT entries with this gateway's counters."
)
@click.option(
    "--to",
    "target",
    metavar="ZONE|ADDRESS",
    help="List what can reach this zone or host.",
)
@scope_options
@format_option
def show(
    revision: int | None,
    text: bool,
    counters: bool,
    target: str | None,
    node: str | None,
    config_file: Path | None,
    fmt: str,
) -> None:
    """Show whether the policy is in force on this gateway, or print the text of REVISION."""
    if counters and (text or revision is not None):
        raise click.UsageError("--counters takes neither --text nor a revision")
    if target is not None and (text or counters):
        raise click.UsageError("--to takes neither --text nor --counters")
    require_root()
    scope = find_scope(node, config_file)
    if target is not None:
        print_rows(_passage_rows(local_gateway(scope), revision, target), fmt)
        return
    if counters:
        print_rows(_counter_rows(local_gateway(scope)), fmt)
        return
    if text or revision is not None:
        texts = unpack(_read_pack(local_gateway(scope), revision))
        if fmt == "json":
            print_document(indent=2, texts=texts)
        else:
            click.echo(next(iter(texts.values())), nl=False)
        return
    from hafw.cli.status import collect

    rows = collect(scope)["policy"]
    if not rows:
        raise RefusedError("there is no gateway among the nodes asked: a witness has no policy")
    print_rows([_for_people(row) for row in rows] if fmt == "pretty" else rows, fmt)
    if any(row["state"] not in ("in force", "recorded") for row in rows):
        raise RefusedError("a policy is not in force as it should be")


def _for_people(row: PolicyRow) -> dict[str, object]:
    """Return a gateway's row with the number of its revision, and clearer headings."""
    from hafw.cli.status import with_revision_number

    return {_HEADINGS.get(key, key): value for key, value in with_revision_number(row).items()}


def _counter_rows(paths: NodePaths) -> list[dict[str, object]]:
    """Return a row for each entry of the loaded policy. Raises HafwError."""
    from hafw.node.web.rule_tables import read_entries
    from hafw.runtime.clients.namespace import node_namespace

    with node_namespace(paths.node, paths):
        entries = read_entries(_loaded_pack(paths), "rules", "nat", "marks", "notrack")
    return [
        {
            "rule": entry["rule"],
            "packets": entry["packets"],
            "bytes": entry["bytes"],
            "text": "; ".join(f"{key}: {value}" for key, value in entry["settings"].items()),
        }
        for entry in entries
    ]


def _passage_rows(paths: NodePaths, revision: int | None, target: str) -> list[dict[str, object]]:
    """Return a row for each way to a zone or to some addresses. Raises HafwError."""
    from hafw.policy.loader.admission import packed_policy  # These are slow to import.
    from hafw.policy.model.meaning import passages_to

    stored = read_revision(paths, revision)
    cluster = parse_cluster(Path("cluster.yaml"), stored.text)
    passages = passages_to(packed_policy(stored.policy, cluster), cluster, target)
    rows: list[dict[str, object]] = msgspec.to_builtins(passages)
    return [{key: row[key] for key in row if key != "verdict"} for row in rows]


def _read_pack(paths: NodePaths, revision: int | None) -> bytes:
    """Return the policy of a revision, or for None the loaded one. Raises HafwError."""
    if revision is not None:
        return read_revision(paths, revision).policy
    return _loaded_pack(paths).read_bytes()


def _loaded_pack(paths: NodePaths) -> Path:
    """Return the file with the loaded policy. Raises StateError."""
    if not paths.loaded_pack.exists():
        raise StateError(f"no policy was loaded on {paths.node}: hafwctl policy show")
    return paths.loaded_pack
