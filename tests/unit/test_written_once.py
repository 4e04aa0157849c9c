"""Test that the product has one runner of subprocesses, and one atomic writer."""

import ast
import re
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]

STARTS_A_PROCESS = (
    r"subprocess\.(run|call|check_\w+|get\w*output|Popen)|.*subprocess_(exec|shell)"
    r"|os\.(system|popen|posix_spawnp?|spawn\w+)"
)
MAY_START_A_PROCESS = {
    "hafw/base/process/runner.py": "the runner",
    "hafw/base/process/descendants.py": "the guard of a hook",
    "hafw/features/roles/commands.py": "hooks and checks, whose processes last for a role",
    "hafw/runtime/processes.py": "the daemons",
    "hafw/features/checks/components.py": "the permanent workers for checks",
    "hafw/node/web/component.py": "hafw-webd",
    "hafw/runtime/warm_worker.py": "the process whose forks are the policy's workers",
    "hafw/classifier/startup.py": "the permanent workers for classifiers",
    "hafw/cli/config/revision_files.py": "the operator's editor, on the terminal",
    "hafw/base/version.py": "setup.py runs this file without the package",
}
COMMITS_A_FILE = r"os\.(replace|link|fsync|fdatasync)|shutil\.move|.*\.rename|Path\.replace"
MAY_COMMIT_A_FILE = {
    "hafw/base/durable.py": "the writer",
    "hafw/tools/setup/node_files.py": "renames several staged files together",
    "cluster/leased/era_file.py": "preallocated records, which keep votes going on a full disk",
    "cluster/gate/attachment.py": "renames a pinned BPF program",
    "cluster/raft/journal.py": "appends to the journal, and sets damaged files aside",
    "hafw/features/accounting/files.py": "rotates logs",
    "hafw/features/services/name_servers.py": "sets the system's resolv.conf aside",
    "hafw/node/log_copier.py": "appends to logs, and rotates them",
    "hafw/node/web/audit.py": "appends to a log, and rotates it",
    "hafw/config/running.py": "takes an offer by renaming it",
    "hafw/status/drill_store.py": "claims a drill by renaming it",
    "hafw/features/roles/daemon.py": "CommandRunner.replace only looks like Path.replace",
}
WRITES_IN_PLACE = (
    r".*\.write_(text|bytes)|shutil\.copy(2|file|tree)?|os\.O_(CREAT|TRUNC)|open for writing"
)
MAY_WRITE_IN_PLACE = {
    "hafw/base/durable.py": "the writer",
    "cluster/leased/era_file.py": "preallocated records",
    "cluster/raft/journal.py": "the journal",
    "hafw/features/accounting/files.py": "logs",
    "hafw/node/log_copier.py": "logs",
    "hafw/runtime/processes.py": "logs",
    "hafw/node/restart/installer.py": "a log",
    "hafw/node/restart/machine.py": "the chunks of a package, whose hash is checked before use",
    "hafw/node/web/audit.py": "a log",
    "cluster/gate/deadlines.py": "a lock",
    "hafw/features/network/node_setup.py": "a lock",
    "hafw/features/services/installer.py": "a lock",
    "hafw/base/process/instance.py": "locks",
    "hafw/features/drills/scheduled/worker.py": "a lock",
    "hafw/features/accounting/daemon.py": "/proc",
    "hafw/classifier/worker.py": "/proc",
    "hafw/kernel/nft/inspection_device.py": "/proc",
    "hafw/kernel/sysctl.py": "/proc",
    "hafw/node/daemon.py": "/proc",
    "hafw/base/process/runner.py": "/proc",
    "hafw/cli/setup_command.py": "/proc",
    "hafw/classifier/startup.py": "a file in memory",
    "cluster/leased/plan.py": "a file in memory",
    "hafw/kernel/nft/libnftables.py": "a file in memory",
    "hafw/tools/setup/node_files.py": "temporary copies to check",
}


def has_writing_mode(call):
    """Return True if an argument of a call contains a mode such as "w" or "r+b"."""
    for argument in [*call.args, *call.keywords]:
        for node in ast.walk(argument):
            text = str(node.value) if isinstance(node, ast.Constant) else ""
            if re.fullmatch(r"[rbt]*[wxa+][bt+]*", text):
                return True
    return False


@cache
def called_names(source):
    """Return the full names of the functions that a module calls, or passes to other functions."""
    imported = {}
    calls = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            imported |= {alias.asname or alias.name: prefix + alias.name for alias in node.names}
        elif isinstance(node, ast.Call):
            calls.append(node)

    def full_name(node):
        if isinstance(node, ast.Attribute):
            return f"{full_name(node.value)}.{node.attr}"
        return imported.get(node.id, node.id) if isinstance(node, ast.Name) else ""

    names = set()
    for call in calls:
        names.update(map(full_name, [call.func, *call.args]))
        # Of the methods of this name, only that of a path takes a single argument.
        if full_name(call.func).endswith(".replace") and len(call.args) == 1 and not call.keywords:
            names.add("Path.replace")
        if full_name(call.func) == "os.open":
            names.update(map(full_name, ast.walk(call)))  # These include the flags.
        elif full_name(call.func).rpartition(".")[2] == "open" and has_writing_mode(call):
            names.add("open for writing")
    return names


def uses(pattern, source):
    return any(map(re.compile(pattern).fullmatch, called_names(source)))


def modules_that_use(pattern):
    """Return the product's modules with such a call. The lab has timeouts of its own kind."""
    return {
        path.relative_to(ROOT).as_posix()
        for top in ("hafw", "cluster", "sync")
        for path in (ROOT / top).rglob("*.py")
        if not path.is_relative_to(ROOT / "hafw/lab") and uses(pattern, path.read_text())
    }


@pytest.mark.system
def test_there_is_no_private_runner():
    private = modules_that_use(STARTS_A_PROCESS) - MAY_START_A_PROCESS.keys()
    assert not private, "use hafw.base.process.runner"


@pytest.mark.system
def test_there_is_no_private_writer():
    private = modules_that_use(COMMITS_A_FILE) - MAY_COMMIT_A_FILE.keys()
    assert not private, "use hafw.base.durable"


def test_no_file_is_written_in_place():
    private = modules_that_use(WRITES_IN_PLACE) - MAY_WRITE_IN_PLACE.keys()
    assert not private, "use hafw.base.durable"


@pytest.mark.parametrize(
    "mistake",
    [
        "subprocess.run(['wg'])",
        "from subprocess import check_output as ask; ask(['wg'])",
        "asyncio.create_subprocess_exec('wg')",
        "asyncio.to_thread(subprocess.run, ['wg'])",
    ],
)
def test_a_private_runner_is_noticed(mistake):
    assert uses(STARTS_A_PROCESS, mistake)


@pytest.mark.parametrize(
    "mistake",
    [
        "os.replace(temporary, path)",
        "temporary.replace(path)",
        "path.with_suffix('.new').rename(path)",
        "from os import fsync; fsync(fd)",
    ],
)
def test_a_private_writer_is_noticed(mistake):
    assert uses(COMMITS_A_FILE, mistake)


@pytest.mark.parametrize(
    "mistake",
    [
        "(directory / name).write_text(text)",
        "path.open('w' if force else 'x')",
        "open(path, mode='r+b')",
        "os.open(path, os.O_WRONLY | os.O_TRUNC)",
        "shutil.copyfile(draft, path)",
    ],
)
def test_a_write_in_place_is_noticed(mistake):
    assert uses(WRITES_IN_PLACE, mistake)
