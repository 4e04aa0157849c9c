"""A browser, and the real application of the web page with a stand-in for hafwd."""

import asyncio
import threading
from contextlib import ExitStack

import pytest

from hafw.node.web.contract import TracePacket
from tests.support.chromium import chromium
from tests.support.node_facts import healthy
from tests.support.web import READ_TOKEN, FakeBackend, serving
from tests.unit.hafw.status.test_golden_status import asked_on


class Backend(FakeBackend):
    """A gw1 that knows its peers. It answers nothing while `awake` is cleared.

    It holds back the answers to traces while `traces` is cleared.
    """

    def __init__(self):
        super().__init__()
        self.awake = threading.Event()
        self.awake.set()
        self.traces = threading.Event()
        self.traces.set()
        self.show(healthy())

    def show(self, nodes):
        self.answers["status"] = asked_on("gw1", nodes)

    async def call(self, caller, request):
        while not self.awake.is_set():
            await asyncio.sleep(0.05)
        answer = await super().call(caller, request)
        while isinstance(request, TracePacket) and not self.traces.is_set():
            await asyncio.sleep(0.05)
        return answer


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with chromium(tmp_path_factory.mktemp("chromium")) as running:
        yield running


@pytest.fixture
def backend():
    return Backend()


@pytest.fixture
def server_stack():
    """Closing this stack stops the server."""
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def server(backend, server_stack):
    return server_stack.enter_context(serving(backend))


@pytest.fixture
def tab(browser, server):
    """A tab at the sign-in form. Afterwards, it must have talked only to its node."""
    with browser.tab() as tab:
        tab.open(server.url)
        tab.wait("#sign-in")
        yield tab
        assert tab.errors() == []
        for request in (event["request"] for event in tab.events("Network.requestWillBeSent")):
            assert request["url"].startswith(server.url)
            assert READ_TOKEN not in request["url"]
