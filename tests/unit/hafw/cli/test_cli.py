"""Test hafwctl's exit codes and error messages, and that --help imports nothing heavy."""

import json
import os
import signal
import subprocess
import sys
from contextlib import nullcontext

import msgspec
import pytest
from click.testing import CliRunner

from docs.generate.commands import commands
from hafw.base.errors import PeerError, StateError
from hafw.base.paths import NodePaths
from hafw.base.version import running_version
from hafw.cli.main import _COMMANDS, cli, main
from hafw.cli.scope import Scope
from hafw.cli.status import collect
from hafw.features.membership.keys import init_keys
from hafw.node.run_directory import write_hafwd_record
from hafw.policy.loader.client import PolicyRecord
from hafw.runtime.clients.client import Unavailable
from tests.support.paths import ROOT

pytestmark = pytest.mark.early
HEAVY = ("pydantic", "zmq", "pyroute2", "rich", "msgspec", "structlog", "ruamel", "asyncio")


@pytest.fixture(autouse=True)
def _roots(tmp_path, monkeypatch):
    for root in ("RUN", "ETC", "LIB", "BPF"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root.lower()))
    monkeypatch.delenv("HAFW_NODE", raising=False)
    monkeypatch.delenv("HAFW_CONFIG", raising=False)


def hafwctl(*arguments, given=""):
    program = "from hafw.cli.main import main; main()"
    return subprocess.run(
        [sys.executable, "-c", program, *map(str, arguments)],
        capture_output=True,
        text=True,
        input=given,
        timeout=60,
        check=False,
    )


def test_help_imports_nothing_heavy():
    program = (
        "import sys\n"
        "from hafw.cli.main import main\n"
        "try:\n    main(['--help'])\nexcept SystemExit:\n    pass\n"
        "import json\nprint(json.dumps(sorted(sys.modules)), file=sys.stderr)\n"
    )
    result = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True
    )
    loaded = json.loads(result.stderr)
    assert [name for name in HEAVY if name in loaded] == []
    for name in _COMMANDS:
        assert f"  {name} " in result.stdout


@pytest.mark.parametrize(
    ("modules", "unwanted"),
    [
        ("hafw.cli.config.commands, hafw.node.restart.roll_file", "pydantic"),
        ("hafw.cli.traffic.flows", "hafw.policy.compiler.compile"),
        ("hafw.node.node", "hafw.features.providers.lines"),
    ],
)
def test_slow_modules_are_imported_only_where_they_are_needed(modules, unwanted):
    program = f"import sys, {modules}; sys.exit({unwanted!r} in sys.modules)"
    subprocess.run([sys.executable, "-c", program], timeout=60, check=True)


def test_no_summary_is_cut_off_on_a_narrow_terminal():
    groups = {name.rpartition(" ")[0] for name, _, _ in commands()}
    for group in groups:
        result = CliRunner().invoke(cli, [*group.split()[1:], "--help"], terminal_width=78)
        listed = result.stdout.partition("\nOptions:")[2].splitlines()
        assert listed
        assert [line for line in listed if line.endswith("...") or len(line) > 80] == []


def test_check_needs_no_path(monkeypatch, tmp_path):
    file = ROOT / "hafw/lab/cluster.yaml"
    monkeypatch.setenv("HAFW_NODE", "gw1")
    NodePaths("gw1").run.mkdir(parents=True)
    write_hafwd_record(NodePaths("gw1"), file, "lab")
    assert hafwctl("check").stdout.startswith(f"{file}: fine")
    monkeypatch.setenv("HAFW_CONFIG", str(tmp_path / "other.yaml"))
    assert "other.yaml" in hafwctl("check").stderr


def test_version():
    assert hafwctl("--version").stdout == f"hafwctl {running_version()}\n"


@pytest.mark.system
@pytest.mark.parametrize("command", sorted(_COMMANDS))
def test_every_command_has_help(command):
    result = hafwctl(command, "--help")
    assert result.returncode == 0, result.stderr
    assert result.stdout.startswith("Usage: hafwctl ")


@pytest.mark.parametrize(
    "arguments", [("nonsense",), ("status", "--nonsense"), ("group", "move", "main")]
)
def test_wrong_usage_is_exit_2_without_a_traceback(arguments):
    result = hafwctl(*arguments)
    assert result.returncode == 2
    assert "Traceback" not in result.stderr
    assert result.stdout == ""


@pytest.mark.parametrize(
    ("error", "line"),
    [
        (
            PermissionError(13, "Permission denied", "/etc/hafw/gw1/lease.key"),
            "/etc/hafw/gw1/lease.key: Permission denied; run it as root",
        ),
        (OSError(28, "No space left on device"), "No space left on device"),
        (TimeoutError(), "TimeoutError"),
    ],
)
def test_what_the_machine_refuses_is_one_line(error, line, monkeypatch, capsys):
    def refuse(*_, **__):
        raise error

    monkeypatch.setattr("hafw.features.membership.keys.init_keys", refuse)
    with pytest.raises(SystemExit) as ended:
        main(["key", "init", "--node", "gw1"])
    assert (ended.value.code, capsys.readouterr().err) == (1, f"hafwctl: error: {line}\n")


def test_status_without_any_node_says_so():
    result = hafwctl("status")
    assert result.returncode == 3
    assert result.stderr.startswith("hafwctl: error: no node of hafw was started")
    assert "journalctl -u hafwd" in result.stderr
    assert result.stdout == ""


def test_status_of_a_machine_with_two_nodes_asks_which(tmp_path):
    for node in ("gw1", "gw2"):
        NodePaths(node).run.mkdir(parents=True)
        NodePaths(node).lock("hafwd").touch()
    result = hafwctl("status")
    assert result.returncode == 3
    assert "this machine has the nodes gw1, gw2: name one with --node" in result.stderr


def test_status_of_an_unknown_node_names_those_there_are():
    result = hafwctl("status", "--node", "gw7", "--config", ROOT / "hafw/lab/cluster.yaml")
    assert result.returncode == 3
    assert result.stderr == "hafwctl: error: no node is named gw7; there are gw1, gw2, wit\n"


def test_status_with_every_daemon_down_tells_the_truth():
    config = ROOT / "hafw/lab/cluster.yaml"
    result = hafwctl("status", "--node", "gw1", "--config", config, "--json")
    assert result.returncode == 1, result.stderr
    document = json.loads(result.stdout)
    assert document["healthy"] is False
    assert {(row["daemon"], row["state"]) for row in document["daemons"]} == {
        ("hafwd", "down"),
        ("leased", "down"),
        ("syncd", "down"),
        ("raftd", "down"),
    }
    assert document["groups"][0]["role"] is None
    assert document["groups"][0]["gate"] is None
    assert document["nodes"][0]["assembled_by"] == "hafwctl"
    assert not NodePaths("gw1").run.exists(), "status created something"


@pytest.mark.parametrize("fmt", ["pretty", "tsv"])
def test_status_in_words_names_the_problems(fmt):
    config = ROOT / "hafw/lab/cluster.yaml"
    result = hafwctl("status", "--node", "gw1", "--config", config, "--format", fmt)
    assert result.returncode == 1
    assert "hafwd is down" in result.stdout
    assert "hafw-leased" in result.stdout
    assert "Traceback" not in result.stderr


def test_watching_goes_on_until_ctrl_c_and_ends_with_the_last_verdict():
    config = str(ROOT / "hafw/lab/cluster.yaml")
    program = "from hafw.cli.main import main; main()"
    command = [sys.executable, "-c", program, "status", "--watch", "--node", "gw1"]
    with subprocess.Popen(
        [*command, "--config", config], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as watching:
        assert watching.stdout is not None
        lines = [watching.stdout.readline() for _ in range(2)]
        watching.send_signal(signal.SIGINT)
        _, errors = watching.communicate(timeout=60)
    assert watching.returncode == 1
    assert errors == ""
    for line in lines:
        assert " cluster lab: " in line
        assert "gw1: hafwd is down" in line


@pytest.mark.parametrize(
    ("moment", "code", "said"),
    [("import hafw.cli", -signal.SIGINT, ""), ("hafw.cli.main", 1, "\nhafwctl: aborted\n")],
)
def test_ctrl_c_ends_a_command_without_a_traceback(moment, code, said):
    """The interrupt may arrive during the imports or later."""
    end = "os.kill(os.getpid(), signal.SIGINT); time.sleep(5)"
    program = "import os, signal, sys, time\nsys.argv = ['/bin/hafwctl']\nimport hafw.cli\n"
    if moment == "hafw.cli.main":
        program += (
            f"from hafw.cli import main\ndef stop(*_, **__):\n    {end}\n"
            "main.cli.invoke = stop\nmain.main(['status'])\n"
        )
    done = subprocess.run(
        [sys.executable, "-c", program + end],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stderr) == (code, said)


def test_check_names_cluster_and_policy():
    result = hafwctl("check", ROOT / "hafw/lab/cluster.yaml")
    assert result.returncode == 0, result.stderr
    lines = result.stdout.splitlines()
    assert lines[0].endswith("cluster.yaml: fine")
    assert "  nodes: gw1 (gateway, id 1), gw2 (gateway, id 2), wit (witness, id 9)" in lines
    assert any(line.endswith("policy.yaml: fine") for line in lines)
    assert any(line.startswith("  compiled for gw2: ") for line in lines)


@pytest.mark.system
def test_check_takes_a_policy_and_its_cluster(tmp_path):
    policy = tmp_path / "elsewhere.yaml"
    policy.write_text(
        (ROOT / "hafw/lab/policy.yaml").read_text().replace("wan: [wan]", "wan: [x]")
    )
    alone = hafwctl("check", policy)
    assert "segments and VIPs were not checked" in alone.stdout
    result = hafwctl("check", policy, "--cluster", ROOT / "hafw/lab/cluster.yaml")
    assert result.returncode == 1
    assert f"{policy}:" in result.stderr


def test_check_of_a_broken_file_names_every_problem(tmp_path):
    text = (ROOT / "hafw/lab/cluster.yaml").read_text()
    file = tmp_path / "cluster.yaml"
    file.write_text(
        text.replace("vrid: 1", "vrid: 300").replace("groups:", "grops:\n  x: 1\ngroups:")
    )
    result = hafwctl("check", file)
    assert result.returncode == 1
    lines = result.stderr.splitlines()
    assert len(lines) == 2
    assert all(line.startswith(f"hafwctl: error: {file}:") for line in lines)
    assert "Traceback" not in result.stderr


def test_check_of_a_missing_file_is_one_line():
    result = hafwctl("check", "/nonexistent/cluster.yaml")
    assert result.returncode == 1
    assert len(result.stderr.splitlines()) == 1
    assert "/nonexistent/cluster.yaml" in result.stderr


def test_key_init_makes_copies_and_refuses():
    assert hafwctl("key", "init", "--node", "gw1").returncode == 0
    result = hafwctl("key", "init", "--node", "gw1")
    assert result.returncode == 1
    assert "exist; nothing was changed" in result.stderr
    source = NodePaths("gw1").etc
    result = hafwctl("key", "init", "--node", "wit", "--witness", "--from", source)
    assert result.returncode == 0
    witness = NodePaths("wit")
    assert result.stdout == f"{witness.lease_key}\n{witness.raft_key}\n"


@pytest.mark.system
@pytest.mark.parametrize(
    ("words", "told"),
    [
        ("key show --node wit", "wit is a witness: it has no sync key, and must never get one"),
        ("key rotate --node wit", "wit has no sync.key: run this on a gateway"),
        ("key init --node wit", "wit is a witness: it must never have the sync key"),
        ("key show --node gw1", "no keys of gw1 are on this machine"),
        ("key show --node gw2", "no sync key: these are the keys of a witness"),
        ("sync status --node wit", "wit is not a gateway: it holds no flows"),
        ("sync verify --node wit", "wit is not a gateway: it holds no flows"),
    ],
)
@pytest.mark.skipif(os.geteuid() != 0, reason="only root may ask for flows, or change keys")
def test_what_cannot_be_asked_of_a_node_is_said_and_nothing_is_advised_that_harms(
    monkeypatch, words, told
):
    monkeypatch.setenv("HAFW_CONFIG", str(ROOT / "hafw/lab/cluster.yaml"))
    init_keys(NodePaths("gw2"), role="witness")
    result = hafwctl(*words.split())
    assert (result.returncode, result.stdout) == (1, "")
    assert result.stderr.startswith("hafwctl: error: ")
    assert told in result.stderr
    assert "init --node wit" not in result.stderr
    assert not NodePaths("wit").etc.exists()


@pytest.mark.system
@pytest.mark.skipif(os.geteuid() != 0, reason="only root may change keys")
def test_keys_are_not_copied_from_a_directory_that_lacks_them(tmp_path):
    result = hafwctl("key", "init", "--node", "gw3", "--from", tmp_path)
    assert "lease.key does not exist: --from names a directory with copies" in result.stderr
    assert not NodePaths("gw3").etc.exists()


def test_move_with_daemons_down_is_refused():
    config = ROOT / "hafw/lab/cluster.yaml"
    arguments = ("group", "move", "main", "gw2", "--yes", "--node", "gw1", "--config", config)
    result = hafwctl(*arguments)
    assert result.returncode == 1
    assert result.stderr == ("hafwctl: error: group main is held by nobody: see hafwctl status\n")


def test_move_of_an_unknown_group_names_those_there_are():
    config = ROOT / "hafw/lab/cluster.yaml"
    result = hafwctl("group", "move", "nope", "gw2", "--node", "gw1", "--config", config)
    assert result.returncode == 1
    assert result.stderr == "hafwctl: error: no group is named nope; there are main\n"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become somebody else")
def test_only_root_may_ask(tmp_path):
    init_keys(NodePaths("gw1"))
    program = (
        "import os\nimport hafw.cli.status\nfrom hafw.cli.main import main\n"
        "os.setuid(65534)\nmain(['status'])\n"
    )
    result = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode == 3
    assert result.stderr == "hafwctl: error: only root may talk to the daemons (uid is 65534)\n"


def test_one_node_that_cannot_be_asked_does_not_hide_the_others(monkeypatch):
    def refuse(paths, *_):
        if paths.node == "gw2":
            raise PeerError("hafwd of gw2 speaks another tongue")
        return Unavailable("down", "not running")

    monkeypatch.setattr("hafw.status.client.ask_hafwd", refuse)
    scope = Scope(["gw1", "gw2", "gw7"], ROOT / "hafw/lab/cluster.yaml")
    monkeypatch.setattr(Scope, "cluster_name", lambda _: "lab")
    document = collect(scope)
    assert [(row["node"], row["id"]) for row in document["nodes"]] == [
        ("gw1", 1),
        ("gw2", 2),
        ("gw7", None),
    ]
    (alarm,) = [row for row in document["alarms"] if row["node"] == "gw7"]
    assert alarm["alarm"].startswith("nothing is known about this node: no node is named gw7")
    assert any(row["scope"] == "gw7" for row in document["problems"])
    assert any(row["node"] == "gw2" for row in document["groups"]), "gathered directly"
    with pytest.raises(StateError, match="no node is named gw7"):
        collect(Scope(["gw7"], scope.config_file))


@pytest.mark.parametrize(("there", "state"), [(True, "recorded"), (False, "gone")])
def test_without_hafwd_the_kernel_is_asked_for_the_policy(monkeypatch, there, state):
    run = NodePaths("gw1").run
    run.mkdir(parents=True)
    record = PolicyRecord("p.yaml", "s", "h", 7, 0.1, 3, "now")
    (run / "policy.json").write_bytes(msgspec.json.encode(record))
    monkeypatch.setattr("hafw.status.gather.own_tables_exist", lambda: there)
    monkeypatch.setattr("hafw.status.gather.node_namespace", lambda *_: nullcontext())
    (row,) = collect(Scope(["gw1"], ROOT / "hafw/lab/cluster.yaml"))["policy"]
    assert (row["state"], row["file"]) == (state, "p.yaml")
    assert row["rules"] == (7 if there else None)


def test_the_drills_are_listed_with_what_must_come_of_them():
    result = hafwctl("drill", "list", "--json")
    assert result.returncode == 0
    listed = {(row["drill"], row["variant"]): row for row in json.loads(result.stdout)}
    assert {"restart", "heal"} == {variant for drill, variant in listed if drill == "power-cut"}
    assert all(row["fault"] and row["outcome"] for row in listed.values())
    shown = hafwctl("drill", "list")
    assert shown.returncode == 0
    assert "cold-start" in shown.stdout


def test_a_lack_of_memory_is_an_error_without_a_traceback(monkeypatch, capsys):
    monkeypatch.setattr("hafw.cli.check.check_file", lambda *_, **__: bytes(1 << 60))
    with pytest.raises(SystemExit, match="1"):
        main(["check", "policy.yaml", "--json"])
    printed = capsys.readouterr()
    assert printed.err.startswith("hafwctl: error: out of memory")
    assert json.loads(printed.out)["error"]
