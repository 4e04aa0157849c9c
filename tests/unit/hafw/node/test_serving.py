"""Test the comparison of undeclared services: the readings, and when a difference counts."""

import time

import pytest

from hafw.config.roles import RoleCommand
from hafw.config.sections import DeviceConfig
from hafw.node import serving
from hafw.policy.loader.host_needs import host_needs
from hafw.policy.schema.model import Policy
from hafw.status.differences import TUNNEL_PARTS, find_differences
from hafw.status.peer_report import accept_report
from hafw.status.report import NodeReport, encode_report
from hafw.status.report_rows import report_row
from hafw.status.serving import PORTS_MAX, ServingReading, ServingTracker
from tests.support.node_facts import CONFIG

ALWAYS = range(200)
IDLE = ServingReading(set(), {"vpn": ("old",) * 4}, "UTC", uses_local_time=False, problems=[])
DNS = IDLE._replace(ports={"udp/53"})
REVOKED = IDLE._replace(tunnels={"vpn": ("new",) * 4})
MANY = IDLE._replace(ports={f"tcp/{port}" for port in range(PORTS_MAX + 1)})


def configured(*commands):
    on_role = [RoleCommand(run=command) for command in commands]
    group = CONFIG.groups["main"].model_copy(update={"on_role": on_role})
    devices = {"vpn": DeviceConfig(device="wg0", group="main")}
    return CONFIG.model_copy(update={"groups": {"main": group}, "devices": devices})


def first_warning_s(config, reading, times):
    """Return when a difference shows, if each gateway has `reading` at its `times`."""
    trackers = {name: ServingTracker(config) for name in times}
    rows = {}
    for now in ALWAYS:
        if name := {0: "gw1", 4: "gw2"}.get(now % 5):
            tracker = trackers[name]
            tracker.update(
                reading if now in times[name] else IDLE, is_backup=name == "gw2", now=now
            )
            sent = encode_report(NodeReport(name, "gateway", serving=tracker.serving))
            rows[name] = report_row(name, accept_report(config, config.nodes[name].id, sent), 0)
            if find_differences(rows.values()):
                return now
    return None


STORIES = {
    "never started on the BACKUP": ([], DNS, ALWAYS, (), 14),
    "dies on the ACTIVE gateway": ([], DNS, range(50), ALWAYS, 55),
    "starts and stops on both": ([], DNS, range(20, 50), range(20, 50), None),
    "restarts": ([], DNS, ALWAYS, {*ALWAYS} - {53, 54, 55}, None),
    "a client's socket": ([], DNS, range(20, 27), (), None),
    "too many ports": ([], MANY, ALWAYS, (), None),
    "follows the role": (["hook"], DNS, ALWAYS, (), None),
    "follows the role, and stops slowly": (["hook"], DNS, ALWAYS, range(95), None),
    "dies beside an unrelated hook": (["hook"], DNS, ALWAYS, range(170), 179),
    "a peer is revoked on both": ([], REVOKED, range(50, 200), range(50, 200), None),
    "a peer is revoked on one": ([], REVOKED, range(50, 200), (), 60),
}


@pytest.mark.parametrize("story", STORIES)
def test_only_a_lasting_difference_is_reported(story):
    commands, reading, gw1, gw2, expected_s = STORIES[story]
    assert first_warning_s(configured(*commands), reading, {"gw1": gw1, "gw2": gw2}) == expected_s


@pytest.mark.parametrize(
    ("old", "new", "parts"),
    [
        ("public", "other", ["key"]),
        ("51820", "51821", ["port"]),
        ("laptop", "phone", ["peers", "allowed addresses"]),
        ("fd66::2", "fd66::3", ["allowed addresses"]),
        ("10.66.0.2/32,fd66::2/128", "fd66::2/128,10.66.0.2/32", []),
        ("(none)", "198.51.100.7:4000", []),
        ("secret", "other", []),
    ],
)
def test_only_a_tunnels_public_settings_are_hashed(old, new, parts):
    dump = "secret\tpublic\t51820\toff\n"
    dump += "laptop\tsecret\t(none)\t10.66.0.2/32,fd66::2/128\t0\t0\t0\toff\n"
    before = serving.tunnel_hashes([dump], has_fixed_port=True)
    after = serving.tunnel_hashes([dump.replace(old, new)], has_fixed_port=True)
    assert [part for n, part in enumerate(TUNNEL_PARTS) if before[n] != after[n]] == parts


def test_only_rules_that_accept_to_self_open_ports():
    rules = [
        {"to": "self", "services": "dns", "action": "accept"},
        {"to": "self", "tcp": 23, "action": "drop"},
        {"to": "self", "tcp": 24, "action": "accept", "disabled": True},
        {"to": "lan", "tcp": 25, "action": "accept", "nft": 'meta hour "08:00"-"18:00"'},
    ]
    policy = Policy.model_validate({"zones": {"lan": ["lan"]}, "rules": rules})
    needs = host_needs(policy)
    assert needs.open_ranges == (("tcp", 53, 53), ("udp", 53, 53))
    assert needs.uses_local_time


def test_the_guards_admit_ssh_from_on_the_ports_that_setup_opens_for_it():
    admins = ["192.0.2.0/24", "2001:db8::5", "office"]
    rules = [
        {"to": "self", "source": admins, "tcp": 2222, "action": "accept"},
        {"to": "self", "source": "10.0.0.0/8", "tcp": 80, "action": "accept"},
        {"to": "self", "source": admins, "tcp": 23, "action": "drop"},
        {"to": "self", "tcp": 443, "action": "accept"},
    ]
    lists = {"office": {"live": True}}
    policy = Policy.model_validate(
        {"zones": {"lan": ["lan"]}, "addresses": lists, "ssh_from": admins, "rules": rules}
    )
    access = host_needs(policy).access
    assert access.ssh.tcp == (22, 2222)
    assert access.ssh.sources == (
        ("192.0.2.0", "192.0.2.255"),
        ("2001:db8::5", "2001:db8::5"),
    )
    assert access.live_lists == ("office",)


@pytest.mark.parametrize(
    ("command", "is_missing"),
    [
        ("DIR/absent up", True),
        ("exec 'DIR/absent'", True),
        ("/bin/sh DIR/absent", True),
        ("DIR/plain", True),
        ("sh DIR/plain", False),
        ("/bin/true DIR/absent", False),
        ("DIR/on-$HAFW_ROLE", False),
        ("echo up >DIR/absent", False),
    ],
)
def test_a_missing_script_is_found(tmp_path, command, is_missing):
    (tmp_path / "plain").touch()
    config = configured(command.replace("DIR", str(tmp_path)))
    assert bool([*serving.missing_scripts(config, "gw2")]) == is_missing
    assert not [*serving.missing_scripts(config, "wit")]


def test_hafwd_counts_as_disabled_only_under_its_unit(tmp_path, monkeypatch):
    cgroup = tmp_path / "cgroup"
    monkeypatch.setattr(serving, "_CGROUP", cgroup)
    monkeypatch.setattr(serving, "_UNIT_DIRECTORIES", [tmp_path])
    cgroup.write_text("0::/user.slice\n")
    assert not serving.is_hafwd_disabled()
    cgroup.write_text("0::/system.slice/hafwd.service\n")
    assert serving.is_hafwd_disabled()
    (tmp_path / "multi-user.target.wants").mkdir()
    (tmp_path / "multi-user.target.wants/hafwd.service").symlink_to("unit")
    assert not serving.is_hafwd_disabled()


def test_a_changed_time_zone_is_read(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        found = serving.read_time_zone()
    time.tzset()
    assert found == "UTC+01:00/UTC+02:00"
