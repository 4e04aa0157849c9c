"""Test how attempts are counted and timed, and how an HTTP status is found."""

import asyncio
import random
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hafw.config.health_checks import CheckConfig
from hafw.features.checks.probes import HEAD_BYTES_MAX, final_status
from hafw.features.checks.schedule import Timeout, repeat
from hafw.features.checks.state import PASSING, STARTING, AttemptCounter, CheckState


def check(**keys):
    return CheckConfig.model_validate({"interface": {"device": "eth1"}, **keys})


@given(st.integers(1, 4), st.integers(1, 4), st.lists(st.booleans(), max_size=40))
def test_a_verdict_changes_after_enough_consecutive_attempts(fall, rise, attempts):
    counter, expected = AttemptCounter(check(fall=fall, rise=rise), STARTING), "starting"
    for end, passed in enumerate(attempts, 1):
        before, so_far = counter.state, attempts[:end]
        changed = counter.count("" if passed else f"failure {end}")
        if (expected == "starting" and passed) or so_far[-rise:] == [True] * rise:
            expected = "passing"
        elif expected == "passing" and so_far[-fall:] == [False] * fall:
            expected = "failing"
        assert counter.state.verdict == expected
        assert changed == (counter.state != before)
        if expected != "passing" and not passed:
            assert counter.state.reason == f"failure {end}"


def test_a_stalled_process_does_not_spend_its_timeout():
    async def stalled():
        timeout, loop = Timeout(200), asyncio.get_running_loop()
        loop.call_soon(time.sleep, 0.3)
        await timeout.wait([loop.create_future()])
        return timeout.left_s

    assert asyncio.run(stalled()) == pytest.approx(0.15)


@pytest.mark.parametrize(("fall", "states"), [(1, [CheckState("failing", "down")]), (2, [])])
def test_events_bring_the_first_attempt_forward_but_do_not_shorten_a_count(fall, states):
    async def scenario():
        changed, attempts = asyncio.Event(), [""]
        reported: list[CheckState] = []

        async def attempt():
            attempts.append("down")
            changed.set()
            return attempts[-2]

        config = check(fall=fall, interval_ms=60_000)
        task = asyncio.create_task(repeat(config, PASSING, attempt, reported.append, changed))
        while len(attempts) < 3:
            await asyncio.sleep(0.01)
        await asyncio.wait([task], timeout=0.2)
        task.cancel()
        return reported

    assert asyncio.run(scenario()) == states


@pytest.mark.parametrize(
    ("head", "status"),
    [
        (b"HTTP/1.1 204 No Content\r\n", 204),
        (b"HTTP/1.0 503\n", 503),
        (b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 200 OK\r\n", 200),
        (b"HTTP/1.1 100 Continue\r\nHTTP/1.1 200 OK\r\n", None),
        (b"HTTP/1.1 2000 OK\r\n", None),
        (b"HTTP/1.1 200", None),
        (b"SSH-2.0-OpenSSH\r\nHTTP/1.1 200 OK\r\n", None),
    ],
)
def test_the_final_status_is_found(head, status):
    assert final_status(head) == status


@pytest.mark.parametrize("seed", range(5))
def test_more_bytes_never_change_a_status(seed):
    rng = random.Random(seed)
    parts = [b"HTTP/1.1 100 ", b"HTTP/1.1 200 ", b"HTTP/1.0 404", b"\r\n", b"\n", b"\r", b"\xff:"]
    for _ in range(300):
        head = b"".join(rng.choices(parts, k=rng.randrange(12)))
        status = final_status(head)
        assert status in (None, 200, 404)
        assert status in (None, final_status(head + rng.choice(parts)))
        assert final_status((head * HEAD_BYTES_MAX)[:HEAD_BYTES_MAX]) in (None, 200, 404)
