"""Test that a stop is not lost when it coincides with the permission to load the policy."""

import asyncio
from types import SimpleNamespace

import pytest

from hafw.features.ruleset.reconciler import PolicyReconciler


@pytest.mark.parametrize("turns", range(4))
def test_the_policy_reconciler_ends_when_it_is_cancelled(turns):
    policy = SimpleNamespace(
        in_force=True, loads=0, check_present=lambda: True, up_to_date=lambda: True
    )

    async def run():
        may_load = asyncio.Event()
        reconciler = PolicyReconciler(policy, None, None, lambda: None, None, may_load=may_load)
        task = asyncio.create_task(reconciler._load_at_start())
        await asyncio.sleep(0)
        may_load.set()
        for _ in range(turns):
            await asyncio.sleep(0)
        was_running = task.cancel()
        await asyncio.wait([task])
        assert task.cancelled() if was_running else task.result() is None

    asyncio.run(run())
