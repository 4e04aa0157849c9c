"""Test when the loop that all exchanges between the nodes share calls its component."""

import asyncio
from types import SimpleNamespace

import msgspec
import pytest

from hafw.base.errors import PeerError, RefusedError
from hafw.runtime import component, exchange
from hafw.runtime.exchange import Exchange, decode

TICK_S = 0.002


class Owner:
    """A component that records its exchanges with gw2 and gw3."""

    def __init__(self, **options):
        self.heard = ["gw2", "gw3"]
        self.calls = []
        self.errors = {}
        self.delays = {}
        peers = SimpleNamespace(heard=lambda: self.heard)
        self.exchange = Exchange(peers, self.heard, self.exchange_with, **options)

    async def exchange_with(self, name):
        self.calls.append(name)
        if name in self.delays:
            await self.delays[name].wait()
        if name in self.errors:
            raise self.errors[name]

    async def next_calls(self):
        """Return the calls of the next few ticks."""
        self.calls = []
        for _ in range(8):
            await asyncio.sleep(TICK_S)
        return sorted(self.calls)


@pytest.fixture
def run(monkeypatch):
    monkeypatch.setattr(component, "TICK_S", TICK_S)

    async def with_owner(scenario, options):
        owner = Owner(**options)
        task = asyncio.create_task(owner.exchange.run())
        assert set(await owner.next_calls()) == {"gw2", "gw3"}
        await scenario(owner)
        assert not task.done()

    return lambda scenario, **options: asyncio.run(with_owner(scenario, options))


def test_only_news_and_a_return_lead_to_an_exchange(run):
    async def scenario(owner):
        assert await owner.next_calls() == []
        owner.exchange.wake()
        assert await owner.next_calls() == ["gw2", "gw3"]
        owner.exchange.wake("gw3")
        assert await owner.next_calls() == ["gw3"]
        owner.heard = ["gw3"]
        assert await owner.next_calls() == []
        owner.heard = ["gw2", "gw3"]
        assert await owner.next_calls() == ["gw2"]

    run(scenario)


def test_a_period_repeats_the_exchange(run):
    async def scenario(owner):
        assert (await owner.next_calls()).count("gw2") > 1

    run(scenario, period_s=TICK_S / 2)


@pytest.mark.parametrize("error", [PeerError("no answer"), RefusedError("an earlier release")])
def test_a_failure_is_repeated_and_reported_while_the_node_is_heard(run, monkeypatch, error):
    async def scenario(owner):
        owner.errors["gw2"] = error
        owner.exchange.wake()
        assert (await owner.next_calls()).count("gw2") > 1
        assert owner.exchange.late() == []
        monkeypatch.setattr(exchange, "LATE_S", TICK_S)
        assert owner.exchange.late() == ["gw2"]
        owner.heard = ["gw3"]
        assert owner.exchange.late() == []
        owner.heard = ["gw2", "gw3"]
        owner.errors.clear()
        assert await owner.next_calls() == ["gw2"]
        assert owner.exchange.late() == []

    run(scenario)


def test_a_slow_node_delays_no_other_and_gets_the_news_afterwards(run):
    async def scenario(owner):
        owner.delays["gw2"] = asyncio.Event()
        owner.exchange.wake()
        assert await owner.next_calls() == ["gw2", "gw3"]
        owner.exchange.wake()
        assert await owner.next_calls() == ["gw3"]
        owner.delays["gw2"].set()
        assert await owner.next_calls() == ["gw2"]

    run(scenario)


@pytest.mark.parametrize("message", [None, b"", b"\xc1", b"\x91\xa1\xff", b"\x91\x01"])
def test_a_missing_or_malformed_message_is_an_error_of_the_peer(message):
    assert decode(msgspec.msgpack.encode(["a"]), list[str]) == ["a"]
    with pytest.raises(PeerError):
        decode(message, list[str])
