"""Test that the adapters for released names behave as a program written for 17b8730 expects."""

import copy
import dataclasses
import inspect
import re
import struct
import subprocess
import sys
from collections import Counter
from importlib import import_module
from pathlib import Path
from unittest.mock import Mock

import pytest

from cluster.lease.events import OwnFaults
from hafw.conditions.fitness import NO_POLICY
from hafw.old_names import DATACLASSES, _adapter, read_aliases, read_members
from tests.support.aliases import PACKAGES


def run_python(*arguments):
    return subprocess.run([sys.executable, *arguments], capture_output=True, text=True, check=True)


@pytest.mark.parametrize(
    "statement",
    [
        "from cluster.gate import GateReader",  # A module that became a package.
        "from cluster import bpf_asm",  # A module that moved.
        "from sync.ctnetlink import CtEvent, build_dump",  # A module that was split.
        "from hafw.node.status.document import merge",  # A package that moved.
        "import hafw.policy.tables.nat; hafw.policy.tables.nat.__name__",
    ],
)
def test_a_fresh_interpreter_imports_a_released_name(statement):
    run_python("-c", statement)


def test_an_unknown_name_is_still_an_error():
    for module in read_aliases():
        assert not hasattr(import_module(module), "never_released"), module
    with pytest.raises(ModuleNotFoundError):
        import_module("hafw.node.never_released")


@pytest.mark.parametrize(
    "module",
    [
        "hafw.node.setup",
        "hafw.node.machine.setup",
        "hafw.node.machine.removal",
        "hafw.node.roles.daemon",
        "hafw.policy.worker",
    ],
)
def test_an_older_hafwd_can_start_its_workers(module):
    assert "--node" in run_python("-m", module, "--help").stdout


def test_the_daemons_do_not_read_the_alias_table():
    daemons = "hafw.node.daemon, cluster.leased.daemon, cluster.raft.daemon, sync.daemon"
    program = f"import hafw.old_names as o, {daemons}; print(o.read_aliases.cache_info().currsize)"
    program += "; import sys; print('hafw._compat' in sys.modules)"
    assert run_python("-c", program).stdout == "0\nFalse\n"


def test_links_are_parsed_into_the_released_fields():
    carrier = import_module("cluster.carrier")
    body = struct.pack("=BxHiII", 0, 1, 2, 0x11043, 0) + struct.pack("=HH8s", 9, 3, b"lan0")
    message = struct.pack("=IHHII", 16 + len(body), 16, 0, 0, 0) + body
    assert carrier.parse_links(message) == ([carrier.LinkSeen(2, "lan0", True)], False)


def test_the_local_socket_returns_raw_datagrams(tmp_path):
    local = import_module("cluster.leased_io").LocalSocket(tmp_path / "s", Counter())
    assert local.send(b"\xff", str(tmp_path / "s"))
    assert local.receive() == [(b"\xff", str(tmp_path / "s"))]
    local.close()


def test_segments_down_is_an_event_that_the_lease_core_takes():
    event = import_module("cluster.lease_types").SegmentsDown(names=frozenset({"lan"}))
    assert event == OwnFaults(dead=frozenset({"lan"}))


@pytest.mark.parametrize("first", ["pass", "import cluster.gate.attach"])
def test_attach_is_both_a_function_and_a_module(first):
    program = f"""{first}
from cluster.gate import attach, attachment
from cluster.gate.attach import GateWriter
assert attach.GateWriter is GateWriter and attach.attach is attachment.attach
try: attach()
except TypeError as error: print(error)"""
    assert run_python("-c", program).stdout.startswith("attach() missing")


def source_of(kind):
    """Return the source of a top-level class, without parsing its module as `inspect` would."""
    text = Path(inspect.getfile(kind)).read_text()
    return re.search(rf"(?ms)^class {kind.__name__}\b.*?(?=^[^\s)]|\Z)", text)[0]


def test_every_renamed_member_has_a_successor_and_hides_nothing():
    for module, rows in read_members().items():
        for class_name, *pairs in rows:
            if class_name == DATACLASSES:
                continue
            owner = getattr(import_module(module), class_name)
            classes = [base for base in owner.__mro__ if base.__module__.startswith(PACKAGES)]
            source = "".join(map(source_of, classes))
            for old, new in (pair.split("=") for pair in pairs):
                defined = r"(?m)(^    (async def |def )?|self\.){}\b"
                assert isinstance(vars(owner)[old], property)
                if ":" in new:
                    assert hasattr(_adapter(new), "__get__")
                else:
                    assert re.search(defined.format(new.split(".")[0]), source), (class_name, new)
                assert not re.search(rf"def {old}\(|self\.{old}\b", source), (class_name, old)


def test_a_renamed_member_is_called_read_and_written_by_its_released_name():
    notifier = import_module("hafw.node.notify").Notifier({})
    assert notifier.turn == notifier.update
    assert notifier.is_heard is False
    fetch = import_module("sync.fetch").Fetch(1, 2, 3, None, 0.0, None, 7, spoilt=True)
    assert (fetch.chunks, fetch.spoilt, fetch.incomplete) == (7, True, True)
    fetch.spoilt = False
    assert fetch.incomplete is False


def test_released_alarms_are_sentences():
    clock_rate = import_module("cluster.leased.clock_rate")
    rate = clock_rate.ClockRate(0, 0)
    rate.observe(clock_rate.SPAN_NS * 21 // 20, clock_rate.SPAN_NS)
    assert "5.0% too fast" in rate.alarms()[0]
    assert import_module("hafw.node.runtime.repair_log").RepairLog.alarms.fget(
        Mock(conditions_at=lambda _now: [NO_POLICY()])
    )(0.0) == [str(NO_POLICY())]


def test_the_prober_takes_the_arguments_of_both_releases():
    prober, paths = import_module("sync.prober").Prober, Mock()
    for reach in ([paths, Mock()], [Mock(paths=paths)]):
        transport = Mock()
        prober(Mock(), *reach, transport, Mock(), Mock(), server=Mock())
        transport.set_unicast_peers.assert_called_once_with(paths.by_unicast)


def test_an_unreadable_gate_is_reported_as_a_sentence(tmp_path):
    config, alarms = Mock(nodes={"gw1": Mock(role="gateway")}), []
    read_gates = import_module("hafw.node.status.gather").read_gates
    assert read_gates(config, "gw1", Mock(bpf=tmp_path), alarms) is None
    assert [type(alarm) for alarm in alarms] == [str]


def test_the_session_window_accepts_each_number_once_from_zero():
    window = import_module("cluster.session").ReplayWindow()
    assert [window.fresh(seq) for seq in (0, 0, 2, 1, 1)] == [True, False, True, True, False]


def test_former_dataclasses_work_with_the_dataclasses_module():
    version = import_module("sync.delta_model").Version(1, 2)
    first, second = (field.name for field in dataclasses.fields(version))
    assert dataclasses.asdict(dataclasses.replace(version, **{second: 3})) == {first: 1, second: 3}
    deadlines = import_module("cluster.gate_page").Deadlines
    assert tuple(field.name for field in dataclasses.fields(deadlines)) == deadlines._fields


def test_a_class_with_released_arguments_is_a_class():
    down = import_module("cluster.lease_types").SegmentsDown

    class Mine(down, frozen=True):
        pass

    lan, wan = frozenset({"lan"}), frozenset({"wan"})
    assert type(Mine(names=lan)) is Mine
    assert isinstance(Mine(lan), down)
    assert isinstance(OwnFaults(), down)
    assert not isinstance(down(lan), Mine)
    assert {dataclasses.replace(down(lan), names=wan)} == {OwnFaults(dead=wan)}
    assert dataclasses.asdict(down(lan)) == {"names": lan, "unanswered": frozenset()}
    assert copy.deepcopy(down(lan)) == down(lan) != down(wan)
    view = import_module("cluster.view").PeerView
    assert dataclasses.replace(view(2), session=5).groups == {}


def test_the_callbacks_of_parts_take_the_arguments_of_both_releases():
    switched = []
    parts = import_module("hafw.node.parts").Parts(
        {}, (), (), lambda role: [role], Mock(), Mock(), switched.append
    )
    parts = dataclasses.replace(parts, setup=("true",))
    config = Mock(nodes={"wit": Mock(role="witness")})
    assert parts.missing_features("witness") == parts.missing_features(config, "wit")
    assert (parts.set_forwarding(True, ["lan0"]), switched) == ([], [True])


def test_problems_without_a_code_are_folded():
    rows = [
        {"scope": scope, "problem": text, "severity": "failure", "do": ""}
        for scope, text in [
            ("gw1", "no heartbeat from gw2 on link sync0"),
            ("gw2", "no heartbeat from gw1 on link sync0"),
        ]
    ]
    [cause] = import_module("hafw.cli.show.causes").causes(rows)
    said = import_module("hafw.cli.show.glance").said_once(rows, failures=True)
    assert said == {(cause["problem"], cause["do"]): ["gw1"]}


def test_a_detour_is_driven_by_its_released_methods():
    module = import_module("sync.detour")
    segment = "segment lan"
    detour = module.Detour({2: [segment]}, beacon_s=0.1)
    detour.on_link_probe(2)
    detour.on_beacon(2, [1], 1)
    detour.on_segment(2, segment, now=0.0)
    detour.on_told(2, [segment], now=0.0)
    detour.work(now=0.0)
    assert detour.away == {2: segment}
