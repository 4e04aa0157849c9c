"""Test how long hafw-webd waits for hafwd."""

import asyncio
import socket

import pytest

from hafw.node.web import contract
from hafw.node.web.server import daemon


async def ask_silent_hafwd(request):
    """Send a request that gets no answer, and give up after longer than a quick one may take."""
    near, far = socket.socketpair()
    with near, far:
        async with asyncio.timeout(0.1):
            await daemon.HafwdClient(near).call(contract.Caller("::1"), request)


@pytest.mark.parametrize(
    ("request_", "error"),
    [
        (contract.Health(), contract.ApiError),
        (contract.FindHosts(("printer",)), TimeoutError),
        (contract.ReserveAddress(contract.Reservation("printer", "192.0.2.30")), TimeoutError),
    ],
)
def test_changes_and_requests_to_a_worker_may_take_long(monkeypatch, request_, error):
    monkeypatch.setattr(daemon, "QUICK_S", 0.01)
    with pytest.raises(error):
        asyncio.run(ask_silent_hafwd(request_))
