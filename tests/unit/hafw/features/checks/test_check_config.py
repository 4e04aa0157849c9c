"""Test the schema of `checks`, and what else in hafw reads that key."""

import json

import pytest
from pydantic import ValidationError

from hafw.config.model import ClusterConfig
from hafw.config.on_role_file import read_access_note, without_commands, write_access_problem
from hafw.config.problems import problems_of
from hafw.config.witness_file import for_witness
from hafw.policy.lint.warnings import policy_warnings
from hafw.policy.schema.model import Policy
from tests.support.checks import with_checks
from tests.support.node_facts import CONFIG

PING = {"ping": {"addresses": ["198.18.0.1", "2001:db8:7::1"]}}
COMMAND = {"command": {"run": "curl -u secret"}}


@pytest.mark.parametrize(
    ("check", "path"),
    [
        ({}, ""),
        (PING | COMMAND, "ping"),
        (COMMAND | {"segment": "lan"}, "segment"),
        (PING | {"segment": "lan", "uplink": "fibre"}, "segment"),
        (PING | {"segment": "dmz"}, "segment"),
        (PING | {"segment": "dsl"}, "segment"),
        (PING | {"groups": ["other"]}, "groups.0"),
        (PING | {"nodes": ["gw1", "wit"]}, "nodes.1"),
        ({"ping": {"addresses": ["198.18.0.1"], "quorum": 2}}, "ping.quorum"),
        ({"ping": {"addresses": ["198.18.0.1"] * 2, "quorum": 2}}, "ping.addresses.1"),
        ({"ping": {"addresses": ["224.0.0.1"]}}, "ping.addresses.0"),
        ({"ping": {"addresses": ["fe80::1"]}}, "ping.addresses.0"),
        ({"ping": {"addresses": ["fe80::1%wan0"]}, "segment": "wan"}, "ping.addresses.0"),
        ({"tcp": {"address": "192.0.2.254", "port": 53}}, "tcp.address"),
        ({"http": {"url": "http://example.com/"}}, "http.url"),
        ({"http": {"url": "ftp://198.18.0.1/"}}, "http.url"),
        ({"http": {"url": "http://198.18.0.1:65536/"}}, "http.url"),
        ({"http": {"url": "http://user:secret@198.18.0.1/"}}, "http.url"),
        ({"http": {"url": "http://198.18.0.1/\r\nHost: other"}}, "http.url"),
        ({"http": {"url": "http://[1:2]/"}}, "http.url"),
        ({"interface": {"device": "eth1", "port_of": "dsl"}}, "interface.port_of"),
        ({"interface": {"device": "a", "device_on": {"gw3": "b"}}}, "interface.device_on.gw3"),
    ],
)
def test_a_mistake_is_reported_at_its_key(check, path):
    value = CONFIG.model_dump() | {"checks": {"it": check}, "devices": {"dsl": {"device": "ppp*"}}}
    with pytest.raises(ValidationError) as raised:
        ClusterConfig.model_validate(value)
    [(found, *_)] = problems_of(raised.value, ClusterConfig, value)
    assert ".".join(map(str, found)) == f"checks.it.{path}".rstrip(".")


def test_a_link_local_vip_is_no_target_on_its_own_segment():
    value = CONFIG.model_dump()
    value["groups"]["main"]["vips"]["lan"].append("fe80::1")
    check = {"ping": {"addresses": ["fe80::1"]}}
    ClusterConfig.model_validate(value | {"checks": {"it": check | {"segment": "wan"}}})
    with pytest.raises(ValidationError, match="is a VIP"):
        ClusterConfig.model_validate(value | {"checks": {"it": check | {"segment": "lan"}}})


def test_a_file_without_the_new_keys_is_hashed_as_before():
    dumped = CONFIG.model_dump()
    assert "checks" not in dumped
    assert "preempt_after_s" not in dumped["groups"]["main"]


def test_a_check_runs_on_the_candidates_of_its_groups():
    other = {"index": 2, "vrid": 2, "order": ["gw2"], "vips": {"lan": ["192.0.2.253"]}}
    checks = {"all": PING, "first": PING | {"nodes": ["gw1"]}, "two": PING | {"groups": ["two"]}}
    config = with_checks(checks, groups=CONFIG.model_dump()["groups"] | {"two": other})
    assert [list(config.checks_of(node)) for node in ("gw1", "gw2", "wit")] == [
        ["all", "first"], ["all", "two"], [],
    ]  # fmt: skip


@pytest.mark.parametrize("check", [COMMAND, {"http": {"url": "http://[2001:db8::1]:81/?secret"}}])
def test_commands_and_urls_are_kept_from_other_users_and_the_witness(check, tmp_path):
    config = with_checks({"it": check})
    (file := tmp_path / "cluster.yaml").write_text(json.dumps(config.model_dump(mode="json")))
    file.chmod(0o666)
    assert read_access_note(file, config)
    assert bool(write_access_problem(file, config)) == (check is COMMAND)
    assert "secret" not in for_witness(file.read_text())
    assert without_commands(config) == CONFIG


def test_a_policy_without_the_uplink_of_a_check_gets_a_warning():
    config = with_checks({"far": PING | {"uplink": "fibre"}})
    for name, count in (("fibre", 0), ("cable", 1)):
        uplinks = {name: {"segment": "wan", "via": "198.51.100.10"}}
        policy = Policy.model_validate({"zones": {"lan": ["lan"]}, "uplinks": uplinks})
        more = set(policy_warnings(policy, config)) - set(policy_warnings(policy, CONFIG))
        assert len(more) == count
