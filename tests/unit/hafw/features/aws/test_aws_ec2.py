"""Test the client of EC2, with the real botocore, against the mock on loopback."""

import os
import random
import socket
from contextlib import closing
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from hafw.base.errors import StateError
from hafw.config.load import load_cluster
from hafw.features.aws.ec2 import Ec2
from hafw.features.aws.model import (
    Describe,
    Ec2Answer,
    Ec2Failure,
    Eni,
    Point,
    Pointer,
    Trouble,
    plan_groups,
)
from hafw.node.web.certificate import create_self_signed, server_context
from tests.support.mock_ec2 import (
    ALLOCATION,
    ENIS,
    EXAMPLE,
    KEY,
    PUBLIC,
    MockEc2,
    dummy_credentials,
)

MACS = {"gw1": "02:00:00:00:00:01", "gw2": "02:00:00:00:00:02"}
ENI, TERM = ENIS["gw1"], 7


@pytest.fixture
def api():
    api = SimpleNamespace(mock=MockEc2(MACS), term=TERM)
    with dummy_credentials(), api.mock.listening("gw1") as url:
        (plan,) = plan_groups(load_cluster(EXAMPLE / "cluster.yaml"), "gw1")
        api.plan = replace(plan, endpoint=url)
        api.writes = [Point(at, ENI, ALLOCATION, TERM) for at in (*plan.routes, *plan.addresses)]
        with closing(Ec2(api.plan, lambda: api.term, lambda _: MACS["gw1"])) as client:
            api.call = client.call
            yield api


def test_the_examples_iam_policy_allows_every_call(api):
    assert api.call(Describe.ROUTES).pointers == dict.fromkeys(
        api.plan.routes, Pointer("nat-0123")
    )
    assert [api.call(write) for write in api.writes] == [Ec2Answer()] * 4
    assert api.call(Describe.ROUTES).pointers == dict.fromkeys(api.plan.routes, Pointer(ENI))
    assert [*api.call(Describe.ADDRESSES).pointers.values()] == [
        Pointer(ENI, "10.0.1.20", ALLOCATION)
    ]
    assert api.call(Describe.INTERFACES).interfaces == {
        "ens5": Eni(ENI, False, {"10.0.1.20": PUBLIC})
    }


def test_an_interface_with_the_same_mac_in_another_vpc_is_ignored(api):
    api.mock.interfaces[ENIS["gw2"]].mac = MACS["gw1"]
    assert api.call(Describe.INTERFACES).interfaces["ens5"].id == ENI


def test_a_subnet_whose_table_the_group_moves_has_no_way_to_the_internet(api):
    api.mock.interfaces[ENI].is_in_public_subnet = False
    assert api.call(Describe.INTERFACES).interfaces["ens5"].unrouted == ("0.0.0.0/0", "::/0")
    api.mock.callers["gw1"].denied.add("DescribeRouteTables")
    assert api.call(Describe.INTERFACES).interfaces["ens5"].unrouted is None


def test_a_new_term_uses_no_earlier_connection(api, monkeypatch):
    opened = []
    connect = socket.socket.connect
    monkeypatch.setattr(socket.socket, "connect", lambda *given: opened.append(connect(*given)))
    for call in (Describe.ROUTES, *api.writes, Describe.ROUTES):
        assert isinstance(api.call(call), Ec2Answer)
    assert len(opened) == 2


def test_dry_runs_need_no_lease_and_change_nothing(api):
    api.term, dry_runs = 0, [replace(write, term=0) for write in api.writes]
    assert [api.call(call) for call in dry_runs] == [Ec2Answer()] * 4
    other = replace(dry_runs[0], target=replace(dry_runs[0].target, table="rtb-01234567"))
    assert api.call(other).trouble is Trouble.DENIED
    assert api.mock.writes == []


@pytest.mark.parametrize("term", [0, TERM + 1])
def test_no_write_is_sent_if_its_term_ends_while_it_connects(api, monkeypatch, term):
    connect = socket.socket.connect

    def slow_connect(*arguments):
        api.term = term
        connect(*arguments)

    monkeypatch.setattr(socket.socket, "connect", slow_connect)
    for write in api.writes:
        api.term = TERM
        assert api.call(write).trouble is Trouble.FENCED
    assert api.mock.writes == []


def test_over_tls_a_write_needs_a_trusted_certificate_and_an_open_gate(api, tmp_path):
    create_self_signed(file := tmp_path / "mock.pem", "mock", ["127.0.0.1"])
    with api.mock.listening("gw1", tls=server_context(file)) as url:

        def write(term):
            with closing(Ec2(replace(api.plan, endpoint=url), lambda: term, str)) as client:
                return client.call(api.writes[0])

        assert write(TERM).trouble is Trouble.OTHER
        os.environ["AWS_CA_BUNDLE"] = str(file)
        assert write(0).trouble is Trouble.FENCED
        assert write(TERM) == Ec2Answer()
    assert len(api.mock.writes) == 1


def test_botocore_does_not_repeat_a_throttled_write(api):
    api.mock.throttled_writes = 1
    assert api.call(api.writes[0]).trouble is Trouble.THROTTLED
    assert api.mock.writes == []


def test_credentials_that_appear_later_are_used(api):
    del os.environ["AWS_ACCESS_KEY_ID"]  # The metadata service stays switched off.
    assert api.call(Describe.ROUTES).trouble is Trouble.OTHER
    os.environ["AWS_ACCESS_KEY_ID"] = KEY
    assert api.call(Describe.ROUTES).pointers


def test_an_unknown_profile_is_an_error_for_the_operator(api):
    os.environ["AWS_PROFILE"] = "misspelt"
    with pytest.raises(StateError, match="misspelt"):
        Ec2(api.plan, int, str)


def test_damaged_answers_are_failures_and_not_exceptions(api):
    rng = random.Random(1)

    def mangle(body):
        start = rng.randrange(len(body))
        return (
            body[:start]
            + rng.choice((b"", b"x", b"\xff\n"))
            + body[start + rng.choice((1, 9, 999)) :]
        )

    api.mock.mangle = mangle
    calls = [*Describe, replace(api.writes[0], term=0)]
    results = [api.call(rng.choice(calls)) for _ in range(200)]
    assert {type(result) for result in results} == {Ec2Answer, Ec2Failure}
    assert all(at.text.isprintable() for at in results if isinstance(at, Ec2Failure))
