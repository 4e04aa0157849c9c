"""Test each kind of check with its real worker, in a namespace without other daemons."""

import asyncio
import os
import signal
import socket
import ssl
import threading
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from hafw.base.process.privileges import Capability, user_of
from hafw.kernel.netns import entered
from hafw.runtime.component import DevicesChecked, InterfacesChanged
from hafw.tools.setup.tls import server_context
from tests.support.checks import Monitored, with_checks
from tests.support.network import batch, inside, spaces
from tests.support.waiting import wait_20s

pytestmark = pytest.mark.integration
FAST = {"interval_ms": 100, "timeout_ms": 500, "fall": 2}
PASSES, FAILS = "check_passes", "check_fails"


@pytest.fixture
def space(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    with spaces("checks") as (name,), entered(name):
        yield name


class Running(Monitored):
    """A monitor whose event loop runs in a thread."""

    def __init__(self, checks):
        super().__init__(with_checks({name: FAST | check for name, check in checks.items()}))
        self.loop = asyncio.new_event_loop()
        self.task = self.loop.create_task(self.monitor.run())

    def send(self, event):
        self.loop.call_soon_threadsafe(self.monitor.on_event, event)

    def expect(self, **reasons):
        """Wait until each check has this text in its reason, or passes if the text is empty."""
        for name, text in reasons.items():
            wait_20s(
                lambda: f"{name}: {self.monitor.conditions()}",  # noqa: B023
                lambda: text in self.reason(name) if text else not self.reason(name),  # noqa: B023
            )
            assert self.codes()[name] == (FAILS if text else PASSES)


@contextmanager
def running(checks):
    it = Running(checks)
    thread = threading.Thread(target=it.loop.run_until_complete, args=[asyncio.wait([it.task])])
    thread.start()
    try:
        it.send(DevicesChecked())
        yield it
    finally:
        it.loop.call_soon_threadsafe(it.task.cancel)
        thread.join()
        it.loop.close()
    assert it.task.cancelled()
    assert not workers()


def children(pid):
    with suppress(OSError):  # The process has just ended.
        files = Path(f"/proc/{pid}/task").glob("*/children")
        return [int(child) for file in files for child in read(file).split()]
    return []


def read(file):
    with suppress(OSError):
        return Path(file).read_text()
    return ""


def workers():
    return [at for at in children(os.getpid()) if "checks.worker" in read(f"/proc/{at}/cmdline")]


def has_ended(pid):
    return read(f"/proc/{pid}/stat").rpartition(") ")[2][:1] in ("", "Z")


def test_commands_that_fail_hang_fork_or_flood(space, tmp_path):
    def root(run):
        return {"command": {"run": run, "user": "root"}}

    checks = {
        "user": {
            "command": {"run": 'test "$(id -un) $HAFW_CHECK $HAFW_NODE" = "nobody user gw1"'}
        },
        "file": root(f"test ! -e {tmp_path}/broken"),
        "talks": root(r"printf 'first\n\033[2Jlast\377\n'; exit 3"),
        "hangs": root(f"trap '' TERM; sleep 99 & echo $! >> {tmp_path}/hangs; wait"),
        "forks": root(f"sleep 99 & echo $! >> {tmp_path}/forks"),
        "floods": root("yes"),
        "large": root("head -c 300000 /dev/zero") | {"timeout_ms": 10_000},
        "signal": root("kill -9 $$"),
        "stranger": {"command": {"run": "true", "user": "no-such-user"}},
    }
    with running({name: {"interval_ms": 300} | check for name, check in checks.items()}) as it:
        it.expect(user="", file="", forks="", large="", talks="exit code 3: [2Jlast\ufffd")
        it.expect(hangs="killed after", floods="killed after", signal="signal 9")
        it.expect(stranger="no-such-user")
        for name in ("hangs", "forks"):
            first = wait_20s("a child", lambda: read(tmp_path / name).split())[0]  # noqa: B023
            wait_20s(f"the child of {name} is killed", lambda: has_ended(first))  # noqa: B023
        (tmp_path / "broken").touch()
        it.expect(file="exit code 1")
        wait_20s("the fault", lambda: "check:file" in [fault.name for fault in it.faults])
        (tmp_path / "broken").unlink()
        it.expect(file="")


def test_a_killed_worker_takes_its_command_along_and_is_replaced(space, tmp_path):
    run = f"echo $$ >> {tmp_path}/pids; test ! -e {tmp_path}/slow || sleep 99"
    with running({"it": {"command": {"run": run, "user": "root"}, "timeout_ms": 99_000}}) as it:
        it.expect(it="")
        (tmp_path / "slow").touch()
        [worker] = workers()
        [shell] = wait_20s(
            "a command waits", lambda: [at for at in children(worker) if children(at)]
        )
        os.kill(worker, signal.SIGKILL)
        wait_20s("the end is reported", lambda: it.codes().get(None) == "checks_stopped")
        wait_20s("the command is killed", lambda: has_ended(shell))
        wait_20s("another command runs", lambda: read(tmp_path / "pids").split()[-1] != str(shell))
        assert (it.codes()["it"], it.faults) == (PASSES, [])


def serve(stack, address, answer, tls=None):
    """Start a server that answers each request with `answer`, and return its port and requests."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    listener, requests = socket.create_server((address, 0), family=family), set()

    def accept():
        while listener.fileno() >= 0:
            with (
                suppress(OSError),
                listener.accept()[0] as plain,
                tls.wrap_socket(plain, server_side=True) if tls else plain as peer,
            ):
                requests.add(peer.recv(4096))
                peer.sendall(answer)
                peer.recv(1)

    threading.Thread(target=accept, daemon=True).start()
    stack.callback(listener.close)
    stack.callback(listener.shutdown, socket.SHUT_RDWR)
    return listener.getsockname()[1], requests


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_tcp_http_and_ping_run_without_root(space, address):
    host, good = f"[{address}]" if ":" in address else address, b"HTTP/1.1 204 \r\n\r\n"
    silent = "2001:db8:7::1" if ":" in address else "198.18.0.1"
    batch(space, f"route add {silent} dev lo")
    with ExitStack() as stack:

        def http(answer, tls=None, **keys):
            port, _ = serve(stack, address, answer, tls)
            return {"http": {"url": f"http{'s' * bool(tls)}://{host}:{port}", **keys}}

        port, requests = serve(stack, address, good)
        tls: ssl.SSLContext = server_context()[0]
        checks = {
            "open": {"tcp": {"address": address, "port": port}},
            "closed": {"tcp": {"address": address, "port": 9}},
            "named": {"http": {"url": f"http://example.com:{port}/up?a=b", "address": address}},
            "broken": http(b"HTTP/1.1 503 \x1b[2J\r\n\r\n"),
            "wanted": http(b"HTTP/1.1 401 \r\n\r\n", status=[401]),
            "mute": http(b""),
            "endless": http(b"x" * 1_000_000),
            "trusting": http(good, tls, verify=False),
            "verifying": http(good, tls),
            "one": {"ping": {"addresses": [silent, address]}},
            "both": {"ping": {"addresses": [silent, address], "quorum": 2}},
            "bound": {"ping": {"addresses": [address]}, "segment": "lan"},
        }
        with running({name: {"interval_ms": 300} | at for name, at in checks.items()}) as it:
            it.expect(open="", named="", wanted="", trusting="", one="")
            it.expect(closed="refused", broken="503", mute="no answer", endless="not HTTP")
            it.expect(verifying="certificate", both=silent, bound="No such device")
            start = f"GET /up?a=b HTTP/1.1\r\nHost: example.com:{port}\r\n".encode()
            assert any(request.startswith(start) for request in requests)
            [worker] = workers()
            status = dict(line.split(":") for line in read(f"/proc/{worker}/status").splitlines())
            assert set(status["Uid"].split()) == {str(user_of("checks").uid)}
            assert int(status["CapPrm"], 16) == 1 << Capability.NET_RAW
            ignore = "ipv6.icmp.echo" if ":" in address else "ipv4.icmp_echo"
            inside(space, "sysctl", "-qw", f"net.{ignore}_ignore_all=1")
            it.expect(one="0 of 2")


def test_a_port_must_have_carrier_and_forward_in_its_bridge(space):
    interface = {"device": "other", "device_on": {"gw1": "eth1"}}
    checks = {
        "plain": {"interface": interface, "fall": None},
        "port": {"interface": interface | {"port_of": "lan"}, "fall": None},
    }
    with running(
        {name: at | {"rise": 1, "interval_ms": 99_000} for name, at in checks.items()}
    ) as it:

        def after(*commands, **reasons):
            batch(space, *commands)
            wait_20s(
                lambda: str(it.monitor.conditions()),
                lambda: it.send(InterfacesChanged()) or reasons["port"] in it.reason("port"),
            )
            wait_20s(
                lambda: str(it.monitor.conditions()),
                lambda: (
                    it.send(InterfacesChanged())
                    or all(bool(it.reason(name)) == bool(text) for name, text in reasons.items())
                ),
            )

        it.expect(plain="no interface eth1")
        after("link add lan0 up type bridge", "link add eth1 type veth peer cable", port="is down")
        after("link set eth1 up", plain="no carrier", port="no carrier")
        after("link set cable up", plain="", port="not a port of lan0")
        after("link set eth1 master lan0", plain="", port="")
        batch(space, "link set eth1 nomaster", "link set lan0 type bridge stp_state 1")
        after("link set eth1 master lan0", plain="", port="listening")
        assert not workers()
