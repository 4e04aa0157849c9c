"""Test how the site's traffic generator chooses its ports."""

import socket
from contextlib import closing, nullcontext

import pytest

from tests.site import traffic
from tests.site.model import State
from tests.site.paths import DMZ, LAN, Path, Place, Probe


@pytest.mark.parametrize(("family", "loopback"), [(4, "127.0.0.1"), (6, "::1")])
def test_a_port_that_another_program_uses_is_skipped(monkeypatch, family, loopback):
    monkeypatch.setattr(traffic, "entered", nullcontext)
    monkeypatch.setattr(traffic.Traffic, "_listen", lambda _self: None)
    monkeypatch.setattr(Place, "address", lambda _self, _family: loopback)
    with (
        socket.socket(traffic.FAMILY[family], socket.SOCK_DGRAM) as other,
        closing(traffic.Traffic([], State(), dict)) as hosts,
    ):
        other.bind((loopback, traffic.FIRST_PORT))
        probe = Probe(Path(LAN, DMZ, traffic.FIRST_PORT), family)
        _, client = hosts._client(probe, socket.SOCK_DGRAM, None)
        assert client.getsockname()[1] > traffic.FIRST_PORT
