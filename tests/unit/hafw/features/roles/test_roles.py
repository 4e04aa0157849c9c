"""Test the settings that make the system follow a node's role, and the order of role commands."""

import time

import pytest
import structlog
from hypothesis import given
from hypothesis import strategies as st

from hafw.base.errors import ConfigError
from hafw.config.document import parse_document, validate
from hafw.config.model import ClusterConfig
from hafw.config.roles import RoleCommand
from hafw.features.roles.commands import CommandRunner, RunningCommand
from hafw.features.roles.record import RoleRecord
from hafw.features.roles.sequence import CommandSequence
from hafw.revisions.validation import check_file
from tests.support.booted_lab import from_the_page
from tests.support.own_lab import FOLDER
from tests.support.waiting import wait_for


def cluster(more):
    text = f"{(FOLDER / 'cluster.yaml').read_text()}    {more}\n"
    return validate(parse_document("cluster.yaml", text), ClusterConfig)


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ("addresses: [{address: 192.0.2.77/32}]", "segment lan: write 192.0.2.77 in `vips`"),
        ("addresses: [{address: 203.0.113.2/32}]", "would hide the nodes on link sync0"),
        ("addresses: [{address: 127.0.0.1/8}]", "cannot be the address of a node"),
        ("addresses: [{address: 10.0.0.1}]", "needs its prefix length"),
        ("routes: [{to: 203.0.113.2}]", "would hide the nodes on link sync0"),
        ("routes: [{to: '2001:db8:1::/64'}]", "would hide the hosts of segment lan"),
        ("routes: [{to: 10.0.0.0/8}, {to: 10.0.0.0/8}]", "is groups.main.routes.0 already"),
        ("routes: [{to: '::/0', via: 192.0.2.9}]", "is not of the family of ::/0"),
        ("routes: [{to: '::/0', via: 'fe80::1'}]", "needs its `device`"),
        ("routes: [{to: 10.0.0.0/8, device: hv1-lan}]", "write lan"),
        ("routes: [{to: 10.0.0.0/8, device: 'ppp*'}]", "name one"),
        ("on_role: [{run: x, when: master}]", "active"),
        ("on_role: [{run: x, timeout_s: 0}]", "0.1"),
    ],
)
def test_what_is_wrong_is_said_with_its_line(keys, said):
    with pytest.raises(ConfigError) as refused:
        cluster(keys)
    assert said in str(refused.value)
    assert [problem.line for problem in refused.value.problems] == [34]


def test_a_file_without_the_keys_is_as_it_was():
    assert cluster("").followed_groups("gw1") == {}
    dumped = cluster("").model_dump()["groups"]["main"]
    assert not {"addresses", "routes", "systemd_target", "on_role"} & set(dumped)


@pytest.mark.system
def test_the_examples_of_the_page_fit_together(tmp_path):
    files, _ = from_the_page()
    for name in ("cluster.yaml", "policy.yaml"):
        text = files[f"/etc/hafw/{name}"]
        (tmp_path / name).write_text(text.replace("/etc/bird", str(tmp_path)))
    for gateway in ("gw1", "gw2"):
        (tmp_path / f"bird.conf.{gateway}").write_text(files["/etc/bird/bird.conf.gw1"])
    for name in ("cluster.yaml", "policy.yaml"):
        assert check_file(tmp_path / name).problems == []


@given(st.lists(st.sampled_from(["won", "lost", "ended"]), max_size=60))
def test_roles_alternate_and_backup_is_never_cut_short(events):
    sequence, term, epoch, begun = CommandSequence(0, 0), 0, 0, ""
    for event in [*events, *["ended"] * 6]:
        if event == "ended":
            sequence.running = False
        else:
            epoch += 1
            term = epoch if event == "won" else 0
        sequence.end_term(term, epoch)
        place = sequence.begin(term, ["both", "active", "backup"])
        if place is not None:
            begun += f"{sequence.role[0]}{place}"
        if sequence.role == "ACTIVE":
            assert sequence.epoch == term
    before, *between, last = begun.split("B0B2")
    assert (before, last) == ("", "A0A1" if term else "")
    assert set(between) <= {"A0", "A0A1"}


def test_a_command_that_fails_in_any_way_is_recorded_and_the_next_one_runs(tmp_path):
    late = f"until [ -e {tmp_path}/told ]; do sleep 0.1; done; touch {tmp_path}/late"
    listed = [
        RoleCommand(run=f"({late}) & exec sleep 60", timeout_s=0.1),
        RoleCommand(run="true", user="no-such-user"),
        RoleCommand(run="a\0b"),
        RoleCommand(run=r"seq 100000; printf 'bad \033\377'; kill -9 $$"),
        RoleCommand(run=f"echo $HAFW_ROLE $HAFW_EPOCH >{tmp_path}/told"),
    ]
    record, log = RoleRecord(), structlog.wrap_logger(structlog.ReturnLogger())
    commands = CommandRunner("on_role", listed, {}, lambda: (0, 7), record, lambda: None, log)
    wait_for("all have run", lambda: commands.turn() or commands.is_done)
    time.sleep(1.1)
    commands.turn()
    for run in commands.runs:
        run.kill()
    assert {file.name: file.read_text() for file in tmp_path.iterdir()} == {"told": "BACKUP 7\n"}
    assert [failure.text.partition("BACKUP ")[2] for failure in record.failures.values()] == [
        "was killed after 0.1 s",
        "cannot be started: there is no user no-such-user",
        "cannot be started: embedded null byte",
        "ended by signal 9: bad \ufffd",
    ]


def test_a_command_that_ends_while_roled_stalls_has_not_timed_out(tmp_path):
    def read_role_slowly():
        for run in stalls_until_ended:
            (tmp_path / "go").touch()
            wait_for("the command's end", lambda run=run: run.poll() == 0)
            run.until = time.monotonic()
        return 0, 7

    stalls_until_ended = []
    listed = [RoleCommand(run=f"until [ -e {tmp_path}/go ]; do sleep 0.02; done")]
    record = RoleRecord()
    log = structlog.wrap_logger(structlog.ReturnLogger())
    commands = CommandRunner("on_role", listed, {}, read_role_slowly, record, lambda: None, log)
    commands.turn()
    stalls_until_ended.append(commands.runs[0])
    wait_for("the command is collected", lambda: commands.turn() or commands.is_done)
    assert record.failures == {}
    commands.runs[0].kill()


def test_a_lease_that_ends_during_the_fork_starts_nothing(tmp_path):
    run = RunningCommand(RoleCommand(run=f"touch {tmp_path}/ran"), {}, lambda: False)
    run.process.wait()
    run.kill()
    assert not (tmp_path / "ran").exists()
