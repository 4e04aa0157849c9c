"""Carry out `hafwctl policy` and `hafwctl set` for the whole cluster. Shell.

hafwd does the work, so that it is completed even if hafwctl or its ssh session ends. Every
function raises HafwError to refuse.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any
from uuid import uuid4

import msgspec

from hafw.clients import api
from hafw.errors import RefusedError, StateError
from hafw.node.policy.changes import UNCHANGED, CannotDecideError, GenerationChange
from hafw.node.policy.generations import GenerationManager
from hafw.policy.loader.load_record import read_loaded
from hafw.policy.store.generations import CompileSummary, Decision, Generation, ShareLists
from hafw.policy.store.kernel_sets import now_ms
from hafw.policy.store.spans import Lists


async def change_policy(
    keeper: GenerationManager, request: api.PolicyChange, shares: Callable[[str], bool]
) -> dict[str, Any]:
    """Check, apply, confirm or roll back a policy on all gateways, and return the API's result.

    `shares` returns whether a gateway is known to run a release that has generations.
    """
    others = [name for name in keeper.names if name != keeper.paths.node]
    if unknown := sorted(set(request.without) - set(others)):
        raise RefusedError(f"--without {unknown[0]}: the other gateways are {', '.join(others)}")
    # A cluster that has never had a generation, and cannot make one, behaves like older releases.
    may_apply_alone = request.verb == "apply" and not (
        request.confirm_s or keeper.gateway.head.step
    )
    if may_apply_alone and not keeper.channel.has_keys:
        return {"alone": "sync.key or raft.key is missing"}
    names = [name for name in keeper.names if name not in request.without]
    alone = keeper.may_decide_alone
    change = GenerationChange(
        keeper.gateway, names, uuid4().hex, now_ms() / 1e3, alone, dry_run=request.dry_run
    )
    warnings: list[str] = []
    try:
        done = await _carry_out(keeper, change, request, warnings)
    except CannotDecideError as error:
        if may_apply_alone and not keeper.gateway.head.step and not any(map(shares, error.silent)):
            return {"alone": error.why}
        raise
    except RefusedError as error:
        if not request.file:
            raise
        # Errors name a packed file without its directory.
        inner = rf"(?<!\S){re.escape(Path(request.file).name)}(?=:)"
        raise RefusedError(re.sub(inner, lambda _: request.file, str(error))) from None
    return {
        "done": msgspec.to_builtins(done),
        "away": [name for name in keeper.names if name not in done],
        "changed": [n for n in done if request.verb != "check" and n not in change.unchanged],
        "head": msgspec.to_builtins(change.planned or keeper.gateway.head),
        "confirm_left_s": keeper.gateway.trial_left_s,
        "warnings": warnings,
    }


async def _carry_out(
    manager: GenerationManager,
    change: GenerationChange,
    request: api.PolicyChange,
    warnings: list[str],
) -> dict[str, CompileSummary]:
    """Run the request's verb on the cluster; return each gateway's facts, and add to
    `warnings`.
    """
    head = manager.gateway.head
    by = f"{request.user}@{manager.paths.node}"
    if request.verb == "confirm":
        return await change.confirm()
    if request.verb == "rollback":
        if head.on_trial and request.number is None:
            undone = await change.undo(f"rolled back by {by}", keep_flows=True)
            # The end of a trial is not tried first, so its warnings come from the load.
            loaded = await asyncio.to_thread(read_loaded, manager.paths)
            if loaded and not request.dry_run:
                warnings += loaded.cut_flows
            return undone
        former = _rollback_target(head, request.number, has_local_policy=manager.has_local_policy)
        pack = former.pack
        file = former.file
    else:
        try:
            pack = await manager.policy.pack(Path(request.file))
            file = request.file
        except RefusedError as error:
            raise RefusedError(f"{error} {UNCHANGED}") from None

    async def check_base(newest: Decision) -> None:
        """Refuse, or warn, if the file would revert changes of a newer generation."""
        refuse = request.verb == "apply" and not request.force
        warnings.extend(await check_policy_base(manager, newest, file, pack, refuse=refuse))

    if request.verb == "check":
        tried = await change.check(pack)
        await check_base(manager.gateway.head)
        return tried
    is_rollback = request.verb == "rollback"
    wanted = Generation(
        0, pack, file=file, by=by, confirm_s=request.confirm_s, is_rollback=is_rollback
    )
    return await change.apply(
        wanted, await local_generation(manager), None if is_rollback else check_base
    )


async def check_policy_base(
    manager: GenerationManager, head: Decision, file: str, pack: str, *,
    refuse: bool, cluster_file: Path | None = None,
) -> list[str]:  # fmt: skip
    """Return a warning if a policy file would revert changes of a newer generation.

    With `refuse`, raise RefusedError instead if the file is known to be based on an older one.
    `cluster_file` is given if the policy is part of a revision, which may be outdated as a whole.
    """
    with suppress(StateError):
        if head.step:
            await manager.fetch(head.pack)
    found = await asyncio.to_thread(manager.files.reverted, Path(file), head, pack)
    if found is None:
        return []
    changes = f"changes of generation {found.generation.number} by {found.generation.by}"
    if found.refuse and refuse:
        command, given = ("config", cluster_file) if cluster_file else ("policy", Path(file))
        raise RefusedError(
            f"{file} is based on an older generation and would revert {changes} {UNCHANGED}. "
            f"To compare: hafwctl {command} diff {given}. To get the current files, save your "
            f"edit, then: hafwctl {command} show --to {given.parent}. To apply it all the "
            "same: --force"
        )
    return [f"{file} reverts {changes}"]


def _rollback_target(head: Decision, number: int | None, *, has_local_policy: bool) -> Generation:
    """Return the generation with this number, or else the previous one. Raises RefusedError."""
    if number is not None:
        return head.numbered(number)
    backs = [
        one.back for one in head.history if one.back != one.pack == head.pack and not one.undone
    ]
    found = head.generation_of(head.pack if has_local_policy else "".join(backs[-1:]))
    if found is None or not found.pack:
        raise RefusedError("there is no earlier generation: hafwctl policy history")
    return found


async def local_generation(manager: GenerationManager) -> Generation | None:
    """Store the policy that is in force on this gateway alone as a generation; None if none is."""
    if manager.has_local_policy and (record := manager.policy.record):
        with suppress(OSError):
            pack = await asyncio.to_thread(
                manager.store.stage, manager.paths.loaded_pack.read_bytes()
            )
            at_s = datetime.fromisoformat(record.loaded_at).timestamp()
            by = f"{manager.paths.node} alone"
            return Generation(0, pack, "", record.hash, record.rules, record.file, by, at_s)
    return None


async def change_lists(keeper: GenerationManager, request: api.SetChange) -> dict[str, Any]:
    """Send a change of the live lists to all gateways; return their errors, and who is away."""
    try:
        wanted = msgspec.msgpack.decode(Path(request.file).read_bytes(), type=Lists)
    except (OSError, ValueError) as error:
        raise RefusedError(f"cannot read the entries: {error}") from None
    answers = await keeper.ask(keeper.names, ShareLists(await keeper.lists.stamped(wanted)))
    return {
        "errors": {name: answer.error for name, answer in answers.items()},
        "away": [name for name in keeper.names if name not in answers],
    }
