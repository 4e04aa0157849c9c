"""Test the kernel's notifications that another program changed what hafwd has configured."""

import asyncio

import pytest

from hafw.kernel import sysctl
from hafw.kernel.netns import empty_namespace, entered
from hafw.runtime.kernel_events import KernelEvents
from tests.support.network import run

pytestmark = [pytest.mark.integration, pytest.mark.quick]

WAIT_S = 10.0


@pytest.fixture
def space():
    with empty_namespace() as path:
        yield path


def heard_after(space, change):
    """Make a change, wait for the first callback, and return all callbacks that came with it."""

    async def listen():
        heard: list[str] = []
        first = asyncio.Event()

        def hear(what):
            heard.append(what)
            first.set()

        events = KernelEvents(
            ("hafw_policy", "hafw_state"),
            on_settings=lambda: hear("settings"),
            on_devices=lambda: hear("devices"),
            on_tables=lambda author: hear(f"tables by {author}"),
            on_others=lambda: hear("others"),
        )
        try:
            change()
            async with asyncio.timeout(WAIT_S):
                await first.wait()
        finally:
            events.close()
        return heard

    with entered(space):
        return asyncio.run(listen())


@pytest.mark.parametrize("key", ["net/ipv4/ip_forward", "net/ipv6/conf/all/forwarding"])
def test_forwarding_is_told_in_both_families(space, key):
    assert "settings" in heard_after(space, lambda: sysctl.write(key, "1"))


def test_a_device_is_told(space):
    assert heard_after(space, lambda: run("ip", "link", "set", "lo", "up"))[0] == "devices"


def test_who_changes_our_tables_is_named_and_other_tables_do_not_matter(space):
    def change():
        run("nft", "add", "table", "inet", "mine")
        run("nft", "add", "table", "ip", "hafw_policy")
        run("nft", "add", "table", "inet", "hafw_state")

    (heard,) = heard_after(space, change)
    assert heard.startswith("tables by nft (pid ")


def test_a_chain_of_others_is_told_and_what_is_in_their_sets_is_not(space):
    def change():
        run("nft", "add table ip x; add set ip x s { type ipv4_addr ; }")
        run("nft", "add element ip x s { 192.0.2.1 }")
        run("nft", "add chain ip x f")

    assert heard_after(space, change) == ["others"]


def test_a_table_that_becomes_dormant_or_wakes_is_reported(space):
    def sleep():
        run("nft", "add table ip former { flags dormant; }")

    def wake():
        run("nft", "add table ip former")

    with entered(space):
        run("nft", "add table ip former; add chain ip former f")
    assert heard_after(space, sleep) == ["others"]
    assert heard_after(space, wake) == ["others"]


def test_a_flush_is_told(space):
    with entered(space):
        run("nft", "add", "table", "inet", "hafw_policy")
    (heard,) = heard_after(space, lambda: run("nft", "flush", "ruleset"))
    assert heard.startswith("tables by nft (pid ")
