"""hafwctl key: create a node's keys, and rotate the sync key while it is in use."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import click

from hafw.cli.show.outcome import change_options, changing, give_result
from hafw.cli.show.render import format_option, render

if TYPE_CHECKING:
    from hafw.crypto.keyring import Keyring
    from hafw.paths import NodePaths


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
    from hafw.errors import RefusedError
    from hafw.node.membership.keys import changes_keys, init_keys
    from hafw.paths import NodePaths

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
    from hafw.crypto.keyring import read_keyring
    from hafw.membership.rotation import conflicts, peers_of, phase, step_of
    from hafw.node.membership.rotate import syncd_status
    from hafw.paths import NodePaths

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
    from hafw.crypto.keyring import show_fingerprint

    return {
        "node": node,
        "opens": [f"{id_}:{show_fingerprint(value)}" for id_, value in sorted(opens.items())],
        "seals": seals,
        "seals_s": None if seals_s is None else round(seals_s),
        "state": state,
    }


def _is_witness(node: str) -> bool:
    """Return True if the local cluster.yaml is readable and makes this node a witness."""
    from hafw.cli.scope import find_scope
    from hafw.errors import HafwError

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
    from hafw.errors import RefusedError, StateError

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


@key.group()
def rotate() -> None:
    """Replace the sync key without interrupting replication.

    \b
    begin    on one gateway: create the new key
    accept   on every other gateway: import it from a copy of that gateway's key directory
    switch   on every gateway: encrypt with the new key, once all accept it
    finish   on every gateway: drop the old key, once all encrypt with the new one
    abort    go back one step

    Each step changes only this node, and is refused if it would break replication. A step can be
    repeated or postponed, because everything works between steps. hafwctl key show lists the
    progress of all gateways. Every step needs --node, or HAFW_NODE in the environment.
    """


_NODE = click.option(
    "--node", required=True, envvar="HAFW_NODE", help="The node to change (or HAFW_NODE)."
)
_WITHOUT = click.option(
    "--without",
    multiple=True,
    metavar="PEER",
    help="Continue without this gateway, which must have been unreachable for 3 s. Its messages "
    "are refused until it has the new key.",
)


@rotate.command()
@_NODE
@change_options
def begin(node: str) -> None:
    """Create a new key for replication (the sync key), without encrypting with it yet.

    This is refused while another gateway reports a rotation in progress.
    """
    _print_keys(node, _rotate_step(node, "begin"))
    click.echo(
        f"Next, on every other gateway: copy the directory of {node}'s keys there over a trusted "
        "channel, and run\n  hafwctl key rotate accept --node PEER --from COPY\nthen on every "
        "gateway\n  hafwctl key rotate switch --node NODE",
        err=True,
    )
    _warn_of_relay_secret(node)


@rotate.command()
@_NODE
@click.option(
    "--from",
    "source",
    required=True,
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="A copy of the key directory of a gateway that has the new key.",
)
@change_options
def accept(node: str, source: Path) -> None:
    """Import the new key from another gateway's key directory, without encrypting with it yet.

    This also brings back a gateway that was down while the others finished a rotation.
    """
    ring = _rotate_step(node, "accept", source=source)
    _print_keys(node, ring)
    if ring.other is not None:
        _print_next_step("once every gateway has it, on each", "switch")


@rotate.command()
@_NODE
@_WITHOUT
@change_options
def switch(node: str, without: tuple[str, ...]) -> None:
    """Start encrypting with the new key. Every other gateway must already accept it."""
    _print_keys(node, _rotate_step(node, "switch", without=without))
    _print_next_step("once every gateway has switched, on each", "finish")


@rotate.command()
@_NODE
@_WITHOUT
@change_options
def finish(node: str, without: tuple[str, ...]) -> None:
    """Drop the old key. Every other gateway must already encrypt with the new one."""
    _print_keys(node, _rotate_step(node, "finish", without=without))
    _warn_of_relay_secret(node)


@rotate.command()
@_NODE
@_WITHOUT
@change_options
def abort(node: str, without: tuple[str, ...]) -> None:
    """Undo this node's last step of a key rotation.

    After `switch`, the node goes back to encrypting with the old key. After `begin` or `accept`,
    it drops the new key.
    """
    ring = _rotate_step(node, "abort", without=without)
    _print_keys(node, ring)
    if ring.other is not None:
        _print_next_step("once no gateway encrypts with the new key, on each", "abort")


def _rotate_step(
    node: str,
    step: Literal["begin", "accept", "switch", "finish", "abort"],
    source: Path | None = None,
    without: tuple[str, ...] = (),
) -> Keyring:
    """Carry out one step of a sync key rotation on this node, and return the new keyring."""
    from hafw.cli.scope import require_root
    from hafw.node.membership.rotate import changes_keyring
    from hafw.node.membership.rotate import rotate as do
    from hafw.paths import NodePaths

    require_root()
    paths = NodePaths(node)
    _require_sync_key(paths)
    with changing(lambda: changes_keyring(paths, step, source=source, without=without)):
        return do(paths, step, source=source, without=without)


def _print_keys(node: str, ring: Keyring) -> None:
    """Print which keys the node decrypts and encrypts with."""
    from hafw.crypto.keyring import show_keys
    from hafw.membership.rotation import phase

    plural = "s" if len(ring.keys) > 1 else ""
    opens = show_keys(ring.fingerprints)
    row = _row(node, ring.fingerprints, ring.seals, None, phase(ring))
    del row["seals_s"]
    give_result(f"{node} decrypts with key{plural} {opens}, encrypts with {ring.seals}", **row)


def _warn_of_relay_secret(node: str) -> None:
    """Tell the operator of a gateway with routed segments what a rotation does not replace."""
    from hafw.attraction.routed import RELAY_DEVICE
    from hafw.clients.namespace import node_namespace
    from hafw.errors import HafwError
    from hafw.kernel.device_list import index_of
    from hafw.paths import NodePaths

    with suppress(HafwError, OSError), node_namespace(node, NodePaths(node)):
        if index_of(RELAY_DEVICE):
            click.echo(
                "Warning: a rotation keeps the secret with which the gateways relay the packets "
                "of routed segments. If sync.key has leaked, replace all keys: "
                "/usr/share/doc/hafw/operating/keys.md",
                err=True,
            )


def _print_next_step(when: str, step: str) -> None:
    """Print the command for the next rotation step to stderr. Call this after printing the
    result.
    """
    click.echo(f"Next, {when}: hafwctl key rotate {step} --node NODE", err=True)
