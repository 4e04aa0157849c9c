"""Test that setup keeps SSH open on every gateway, and limits what witnesses and strangers get."""

import os
import socket
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from hafw.base.conditions import status
from hafw.base.errors import RefusedError
from hafw.cli import setup_command, setup_start
from hafw.config.load import read_cluster
from hafw.config.on_role_file import read_access_note, without_commands, write_access_problem
from hafw.config.witness_file import for_witness
from hafw.kernel import sshd
from hafw.kernel.logins import TcpSocket
from hafw.status.condition_rows import problem_row
from hafw.status.differences import find_differences
from hafw.status.host import HostReader
from hafw.status.report import NodeReport
from hafw.status.report_rows import report_row
from hafw.tools.setup import discovery, join_server
from hafw.tools.setup.adapt import allow_ssh, closed_ssh_ports
from hafw.tools.setup.join_client import pack
from hafw.tools.setup.node_files import install_files, own_files
from hafw.tools.setup.templates import rules_head
from hafw.tools.setup.token import encode_token
from tests.support.waiting import wait_5s as wait_for
from tests.unit.hafw.tools.setup.test_setup_join import (
    CLUSTER,
    GW2,
    POLICY,
    WIT,
    _etc,
    first,
    join,
)

__all__ = ["_etc"]

EXAMPLES = sorted(Path(__file__).parents[5].glob("examples/**/cluster.yaml"))
SECRET = "https://hooks.example/s3cr3t"
WITH_COMMANDS = f"{CLUSTER}    # Was: {SECRET}\n    on_role:\n      - run: curl {SECRET}\n"


# ---- ssh ----------------------------------------------------------------------------------------


def test_the_ports_are_those_on_which_sshd_takes_logins():
    def at(address, port, inode, *, listens=True):
        return TcpSocket(ip_address(address), port, listens, inode)

    sockets = [
        at("0.0.0.0", 2222, 1), at("::", 2223, 2), at("127.0.0.1", 2224, 3),
        at("0.0.0.0", 8080, 4),  # ssh -R
        at("192.0.2.1", 8080, 5, listens=False),
        at("192.0.2.1", 40000, 6, listens=False),  # ssh -L
        at("::", 2225, 7), at("2001:db8::1", 2225, 8, listens=False),  # inetd
        at("::", 2226, 9),  # ssh.socket
        at("0.0.0.0", 80, 10),
    ]  # fmt: skip
    servers = [
        ("sshd: /usr/sbin/sshd -D [listener] 0 of 10-100 startups", {1, 2, 3}),
        ("sshd-session: alice@pts/0", {4, 5, 6}),
        ("sshd: bob [priv]", {8}),
    ]
    assert sshd.ports_of(sockets, servers, {22, 2226}) == [2222, 2223, 2225, 2226]


def test_a_running_server_is_found_without_ssh_connection(monkeypatch):
    """The sockets are bound to loopback, so the test shows them under another address."""
    real = sshd.read_tcp_sockets
    monkeypatch.setattr(
        sshd, "read_tcp_sockets", lambda: [s._replace(address=ip_address("::")) for s in real()]
    )
    with socket.create_server(("127.0.0.1", 0)) as door:
        options = {"executable": "cat", "stdin": subprocess.PIPE, "pass_fds": [door.fileno()]}
        with subprocess.Popen(["/usr/sbin/sshd"], **options):
            wait_for("it is found", lambda: door.getsockname()[1] in sshd.sshd_ports(""))


def test_ssh_connection_is_found_behind_sudo():
    code = "from hafw.kernel.sshd import ssh_connection; print(ssh_connection())"
    shell = ["sh", "-c", 'env -u SSH_CONNECTION "$@"; true', "sh", sys.executable, "-c", code]
    environment = {**os.environ, "SSH_CONNECTION": "192.0.2.9 1 192.0.2.1 2222"}
    assert subprocess.check_output(shell, env=environment).split()[3] == b"2222"


def written(sources, ports):
    head = "\n".join([f"ssh_from: [{', '.join(sources)}]", *rules_head(sources, ports)])
    return POLICY.replace("ssh_from: [192.0.2.0/24]\nrules:", head)


@pytest.mark.parametrize(
    ("own", "other"), [([22], [2200]), ([2222], [22]), ([2222], [2200, 2201])]
)
def test_the_ports_and_clients_of_another_gateway_are_let_in(own, other):
    fitted = allow_ssh(written(["192.0.2.0/24"], own), GW2.ssh, other)
    assert fitted == written(["192.0.2.0/24", "203.0.113.7"], [*own, *other])
    assert closed_ssh_ports(fitted, [*own, *other, 7]) == [7]


def test_a_joining_gateway_tells_its_ports():
    with first("gw2") as one:
        policy = join(
            one.tokens["gw2"], replace(GW2, ssh_port=2200, more_ssh_ports=(2201,))
        ).policy
    assert "admin: {tcp: [2200, 2201]}" in policy


def run_join(monkeypatch, machine, *arguments, given):
    monkeypatch.setattr(setup_command, "require_root", lambda: None)
    monkeypatch.setattr(discovery, "read_machine", lambda: machine)
    return CliRunner().invoke(setup_command.join, [*arguments, "--no-start"], given)


def fitting(cluster):
    return cluster.replace("eth1", "ens2").replace("eth2", "ens1")


def test_a_packed_policy_that_would_lock_the_operator_out_is_refused(monkeypatch):
    packed = pack("gw2", own_files("gw1", fitting(CLUSTER), POLICY, "gateway"))
    machine = replace(GW2, ssh_port=2200)
    assert "lock you out" in str(run_join(monkeypatch, machine, "-", given=packed).exception)
    forced = run_join(monkeypatch, machine, "-", "--force", given=packed)
    assert (forced.exit_code, "port 2200" in forced.stderr) == (0, True)


# ---- the witness, and on_role -------------------------------------------------------------------


def test_the_witness_gets_no_policy_no_code_and_no_commands(tmp_path, monkeypatch):
    files = own_files("gw1", fitting(WITH_COMMANDS), POLICY, "gateway")
    files = replace(files, named={"c.py": f"KEY = '{SECRET}'"})
    with first("wit", files=files) as one:
        fetched = join(one.tokens["wit"], WIT)
    packed = pack("wit", files)
    for got in (repr(fetched), packed.decode()):
        assert (SECRET in got, "ssh_from" in got) == (False, False)
    assert SECRET in msgspec.json.decode(pack("gw2", files))["cluster"]
    monkeypatch.setenv("HAFW_ETC_ROOT", str(tmp_path / "witness"))
    assert run_join(monkeypatch, WIT, "-", given=packed).exit_code == 0
    assert [file.name for file in (tmp_path / "witness").glob("*.*")] == ["cluster.yaml"]
    assert setup_command.existing_files("wit").policy == ""


def test_a_witness_gets_no_comment_of_a_file_without_commands():
    files = own_files("gw1", f"{CLUSTER}# notify: https://{SECRET}\n", POLICY, "gateway")
    assert SECRET not in msgspec.json.decode(pack("wit", files))["cluster"]


@pytest.mark.parametrize("file", EXAMPLES, ids=lambda file: file.parent.name)
def test_a_witness_gets_the_same_values(file):
    text = file.read_text()
    assert read_cluster(for_witness(text)) == without_commands(read_cluster(text))


def test_both_files_are_private_even_if_they_were_there(tmp_path):
    files = [tmp_path / "etc/cluster.yaml", tmp_path / "etc/policy.yaml"]
    for mode in (0o600, 0o640):
        install_files(own_files("gw1", CLUSTER, POLICY, "gateway"))
        for file in files:
            assert file.stat().st_mode & 0o777 == mode
            file.chmod(0o644)


def test_a_witness_without_the_commands_does_not_differ():
    full, stripped = map(read_cluster, (WITH_COMMANDS, for_witness(WITH_COMMANDS)))
    assert stripped == without_commands(full)

    def differing(**configs):
        rows = []
        for node, config in configs.items():
            host = HostReader(config, None, node).read()
            hashes = {"cluster_hash": host.cluster_hash, "witness_hash": host.witness_hash}
            rows.append(report_row(node, NodeReport(node, config.nodes[node].role, **hashes), 0))
        return [found.node for found in find_differences(rows)]

    assert differing(gw1=full, gw2=full, wit=stripped) == differing(gw1=full, wit=full) == []
    assert differing(gw1=full, gw2=stripped, wit=full) == ["gw2"]
    other = read_cluster(CLUSTER.replace("vrid: 51", "vrid: 52"))
    assert differing(gw1=full, gw2=full, wit=other) == ["wit"]


@pytest.mark.skipif(os.geteuid() != 0, reason="the file must belong to root")
def test_a_file_with_commands_is_for_root_alone(tmp_path):
    install_files(own_files("gw1", WITH_COMMANDS, POLICY, "gateway"))
    file, config = tmp_path / "etc/cluster.yaml", read_cluster(WITH_COMMANDS)
    assert file.stat().st_mode & 0o777 == 0o600
    assert write_access_problem(file, config) == read_access_note(file, config) == ""
    file.chmod(0o644)
    assert (write_access_problem(file, config), bool(read_access_note(file, config))) == ("", True)
    file.chmod(0o666)
    assert "mode 0666" in write_access_problem(file, config)
    assert write_access_problem(file, read_cluster(CLUSTER)) == ""
    file.chmod(0o600)
    os.chown(file, 1000, 0)
    assert "uid 1000" in write_access_problem(file, config)


# ---- the token and strangers --------------------------------------------------------------------


@pytest.mark.parametrize("prefix", ["", "hafwctl setup join "])
def test_the_token_is_read_from_the_input(monkeypatch, prefix):
    with first("gw2") as one:
        line = f"{prefix}{encode_token(one.tokens['gw2'])}\n"
        assert run_join(monkeypatch, GW2, given=line).exit_code == 0


def test_a_token_on_the_command_line_is_overwritten():
    code = (
        "import sys; from hafw.cli.setup_command import _hide_argument as hide; "
        "hide(sys.argv[1]); print(open('/proc/self/cmdline').read(), sys.argv[1])"
    )
    shown = subprocess.check_output([sys.executable, "-c", code, "t0ken", "--force"], text=True)
    assert shown.endswith("\0xxxxx\0--force\0 t0ken\n")


def test_idle_connections_are_counted_before_tls_and_leave_room_for_a_node():
    def is_open(stream):
        try:
            return bool(stream.recv(1, socket.MSG_DONTWAIT))
        except BlockingIOError:
            return True
        except ConnectionResetError:
            return False

    with first("gw2") as one, ExitStack() as stack:
        where = "127.99.0.1", join_server.JOIN_PORT

        def idle(source):
            streams = (socket.create_connection(where, None, (source, 0)) for _ in range(20))
            return list(map(stack.enter_context, streams))

        held = idle("127.99.0.50")
        more = idle("127.99.0.51") + idle("127.99.0.52")
        wait_for(
            "most are closed",
            lambda: sum(map(is_open, held + more)) == join_server.UNAUTHENTICATED_MAX,
        )
        for stream in more:
            stream.close()
        wait_for(
            "they are gone",
            lambda: one.handing._unauthenticated.total() < join_server.UNAUTHENTICATED_MAX,
        )
        join(one.tokens["gw2"], GW2)


# ---- waiting ------------------------------------------------------------------------------------


@pytest.mark.parametrize("node", ["gw1", "gw2"])
def test_a_policy_that_does_not_load_ends_the_waiting_with_its_error(monkeypatch, node):
    document = {
        "nodes": [{"assembled_by": "hafwd"}],
        "problems": [
            problem_row("main", status.GATES_UNKNOWN()),
            problem_row(node, status.POLICY_LOADING(error="no tcp")),
        ],
    }
    monkeypatch.setattr(setup_start, "running_pid", lambda *_: 1)
    monkeypatch.setattr(setup_start, "collect", lambda _: document)
    monkeypatch.setattr(setup_start, "config_directory", Path)
    for name in ("POLL_S", "POLICY_ERROR_S"):
        monkeypatch.setattr(setup_start, name, 0.0)
    with pytest.raises(RefusedError, match=f"{node}: the policy does not load: no tcp"):
        setup_start.wait_until_healthy("gw1", 5.0, lambda _: None)

    document["nodes"] = [{"assembled_by": "hafwctl"}]  # A slow start is no error in the policy.
    assert setup_start._problem("gw1") == ("hafwd on gw1 does not answer yet", False)
