"""hafwctl key: create a node's keys, and rotate the sync key while it is in use."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

import click

from hafw.base.errors import HafwError, RefusedError, StateError, UnknownOutcomeError
from hafw.base.paths import NodePaths
from hafw.cli.scope import find_scope, require_root, running_gateway, scope_options
from hafw.cli.show.outcome import change_options, changing, give_result
from hafw.cli.show.render import format_option, render


@click.group()
def key() -> None:
    """Manage a node's keys. All nodes of a cluster use the same keys."""


@key.command()
@click.option(
    "--node", required=True, envvar="HAFW_NODE", help="The node to create keys for (or HAFW_NODE)."
)
@click.option(
    "--from",
    "source",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Copy the keys from this directory, a securely transferred copy of another node's.",
)
@click.option(
    "--witness", is_flag=True, help="The node is a witness: only the lease key and the raft key."
)
@click.option("--force", is_flag=True, help="Replace existing keys.")
@click.option("--missing", is_flag=True, help="Add only the keys that do not exist yet.")
@change_options
def init(node: str, source: Path | None, witness: bool, force: bool, missing: bool) -> None:
    """Create a node's keys, or copy those of another node.

    Create the keys on the first node. For every other node, copy the first node's directory
    /etc/hafw/NODE over a trusted channel and name the copy with --from. A witness gets the lease
    key and the raft key, but never the sync key.
    """
    from hafw.features.membership.keys import changes_keys, init_keys

    if not witness and _is_witness(node):
        raise RefusedError(
            f"{node} is a witness: it must never have the sync key; add --witness. "
            "Nothing was changed"
        )
    role: Literal["gateway", "witness"] = "witness" if witness else "gateway"
    how: dict[str, Any] = {"role": role, "source": source, "force": force, "missing": missing}
    with changing(lambda: changes_keys(NodePaths(node), **how)):
        key_files = init_keys(NodePaths(node), **how)
    give_result(*key_files, files=list(map(str, key_files)))


@key.command()
@click.option("--node", required=True, envvar="HAFW_NODE", help="The node to ask (or HAFW_NODE).")
@format_option
def show(node: str, fmt: str) -> None:
    """Show which sync keys this node and its peers decrypt (open) and encrypt (seal) with.

    There is a row for each gateway. This node's row comes from its key file, and the others from
    the peers' encrypted beacons.

    \b
    opens      NUMBER:FINGERPRINT of each accepted key; a fingerprint only identifies the key
    seals      the number of the key that the node encrypts with
    seals_s    how long the node has encrypted with that key, as observed here
    state      rest: no rotation. accepted: it accepts a new key. switched: it encrypts with it.
               not heard: the peer is unreachable. another key N: two rotations were started
    """
    from cluster.membership.rotation import conflicts, peers_of, phase, step_of
    from hafw.base.crypto.keyring import read_keyring
    from hafw.features.membership.rotate import syncd_status

    paths = NodePaths(node)
    _require_sync_key(paths)
    ring = read_keyring(paths.sync_key)
    status = syncd_status(paths)
    in_use = status is not None and (status.opens_keys, status.seals_key) == (
        ring.fingerprints,
        ring.seals,
    )
    stage = phase(ring)
    if not in_use:
        stage += ", syncd is down" if status is None else ", syncd uses other keys"
    rows = [_row(node, ring.fingerprints, ring.seals, None, stage)]
    for peer in [] if status is None else peers_of(status):
        if not peer.heard:
            rows.append(_row(peer.name, {}, None, None, "not heard"))
            continue
        opens = dict(peer.opens or {})
        words = [step_of(opens, peer.seals)]
        words += [f"another key {key_id}" for _, key_id, _ in conflicts(ring.fingerprints, [peer])]
        rows.append(_row(peer.name, opens, peer.seals, peer.seals_s, ", ".join(words)))
    click.echo(render(rows, fmt), nl=False)


def _row(
    node: str, opens: dict[int, int], seals: int | None, seals_s: float | None, state: str
) -> dict[str, Any]:
    """Build one gateway's row of `hafwctl key show`."""
    from hafw.base.crypto.keyring import show_fingerprint

    return {
        "node": node,
        "opens": [f"{id_}:{show_fingerprint(value)}" for id_, value in sorted(opens.items())],
        "seals": seals,
        "seals_s": None if seals_s is None else round(seals_s),
        "state": state,
    }


def _is_witness(node: str) -> bool:
    """Return True if the local cluster.yaml is readable and makes this node a witness."""

    named = os.environ.get("HAFW_CONFIG")
    try:
        found = find_scope(node, Path(named) if named else None).config().nodes.get(node)
    except HafwError:
        return False
    return found is not None and found.role == "witness"


def _require_sync_key(paths: NodePaths) -> None:
    """Raise RefusedError or StateError if the node is a witness or has no keys on this machine.

    In these cases the usual advice, to create a sync key, would be wrong.
    """
    if _is_witness(paths.node):
        raise RefusedError(
            f"{paths.node} is a witness: it has no sync key, and must never get one"
        )
    if _is_missing(paths.etc):
        raise StateError(
            f"no keys of {paths.node} are on this machine ({paths.etc} does not exist): run this "
            f"on the machine of {paths.node}, or make its keys first (hafwctl key init --help)"
        )
    if _is_missing(paths.sync_key) and not _is_missing(paths.lease_key):
        raise StateError(
            f"{paths.etc} has a lease key and no sync key: these are the keys of a witness, which "
            "must never get one. If it is a gateway, copy another gateway's: hafwctl key init "
            f"--node {paths.node} --from COPY --force"
        )


def _is_missing(path: Path) -> bool:
    """Return True only if the path certainly does not exist."""
    try:
        path.stat()
    except FileNotFoundError:
        return True
    except OSError:  # The caller reports this error when it opens the file.
        return False
    return False


@key.command()
@click.option(
    "--without",
    multiple=True,
    metavar="GATEWAY",
    help="Continue without this gateway, which must be down. Its messages are refused until you "
    "copy the keys to it.",
)
@scope_options
@change_options
def rotate(without: tuple[str, ...], node: str | None, config_file: Path | None) -> None:
    """Replace the sync key on all gateways.

    Run the command on any gateway. It takes a few seconds, restarts nothing and loses no
    connection. If it is interrupted, run it again, which completes the rotation.
    """
    from hafw.base.crypto.keyring import show_fingerprint
    from hafw.features.operations.scope import ask_gateway
    from hafw.runtime.clients.api import RotateKey

    require_root()
    scope = find_scope(node, config_file)
    paths = running_gateway(scope)
    ask_gateway(paths, RotateKey(without, dry_run=True), "hafwctl key show")
    with changing():
        try:
            result = ask_gateway(paths, RotateKey(without), "hafwctl key show")
        except RefusedError as error:
            raise UnknownOutcomeError(str(error)) from None
    result["fingerprint"] = show_fingerprint(result["fingerprint"])
    gateways = ", ".join(result["gateways"])
    give_result(f"key {result['key']} ({result['fingerprint']}) is in use on {gateways}", **result)
    if any(member.role == "witness" for member in scope.config().nodes.values()):
        click.echo(
            "If a witness allowed upgrades, renew that: hafwctl cluster allow-upgrades", err=True
        )
    _warn_of_relay_secret(paths.node)


def _warn_of_relay_secret(node: str) -> None:
    """Tell the operator of a gateway with routed segments what a rotation does not replace."""
    from hafw.config.attraction.routed import RELAY_DEVICE
    from hafw.kernel.device_list import index_of
    from hafw.runtime.clients.namespace import node_namespace

    with suppress(HafwError, OSError), node_namespace(node, NodePaths(node)):
        if index_of(RELAY_DEVICE):
            click.echo(
                "Warning: a rotation keeps the secret with which the gateways relay the packets "
                "of routed segments. If sync.key has leaked, replace all keys: "
                "/usr/share/doc/hafw/operating/keys.md",
                err=True,
            )
