"""Traffic and faults with which tests and benchmarks try stand-ins in a lab."""

import select
import socket
import threading
import time
from contextlib import ExitStack, contextmanager
from functools import partial

from cluster.leased.signs_of_life import ETHERNET_TYPE
from hafw.kernel.netns import entered
from hafw.kernel.nft.libnftables import Nftables
from hafw.lab.checkers.processes import GateChecker
from hafw.lab.namespaces import SWITCH, namespace_of
from hafw.runtime.clients.client import LocalClient, Unavailable
from tests.support.busy_connections import SERVERS
from tests.support.own_lab import FOLDER
from tests.support.site import boottime_ns
from tests.support.waiting import wait_for

BLOCK = bytes(range(256)) * 256
HANG_S = 20
"""A stream that makes no progress for this long hangs. TCP's backoff after a cut is shorter."""
REFUSED_PORT = 9
REFUSING_RULE = f"  - {{from: lan, to: wan, udp: {REFUSED_PORT}, action: drop}}\n"
POLICY = (FOLDER / "policy.yaml").read_text().replace("rules:\n", f"rules:\n{REFUSING_RULE}")


def opened(host, *arguments):
    with entered(namespace_of(host)):
        return socket.socket(*arguments)


def outlook(lab, node):
    """Ask a node for its lease. During a hand-over, its socket's queue of 10 can be full."""

    def ask():
        answer = LocalClient(lab.paths(node)).ask_lease_length(2.0)
        return not isinstance(answer, Unavailable) and answer

    return wait_for(f"hafw-leased on {node} answers", ask, 2.0)


def wait_prepared(site, timeout_s=30):
    """Wait until the BACKUP would stand in, and return the ACTIVE gateway and the BACKUP."""

    def find():
        holders = site.holders()
        backups = [node for node in site.gateways if node not in holders]
        is_prepared = len(holders) == 1 and outlook(site.lab, backups[0]).stand_in_ms
        return is_prepared and (holders[0], backups[0])

    return wait_for(lambda: f"a stand-in: {outlook(site.lab, 'gw2')}", find, timeout_s)


def count(site, name):
    """Return the sum of a counter of the gateways' hafw-leased."""
    return sum(site.leased(node).counters.get(name, 0) for node in site.gateways)


class Bulk:
    """A TCP stream of each IP version and direction through the NAT, with every byte checked."""

    def __init__(self, stack, pause_s=0.002):
        self._pause_s = pause_s
        self._ended = threading.Event()
        self.failures = []
        self.blocks = {}
        self.longest_gap_s = 0.0
        for version, is_upload in ((4, True), (4, False), (6, True), (6, False)):
            family, address = SERVERS[version]
            with opened("server", family) as listener:
                listener.bind((address, 0))
                listener.listen()
                client = stack.enter_context(opened("client", family))
                client.connect((address, listener.getsockname()[1]))
                served = stack.enter_context(listener.accept()[0])
            ends = (client, served) if is_upload else (served, client)
            self.blocks[version, is_upload] = 0
            thread = threading.Thread(target=self._run, args=((version, is_upload), *ends))
            thread.start()
            stack.callback(thread.join)
        stack.callback(self._ended.set)

    def _run(self, name, sender, receiver):
        sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 * len(BLOCK))
        # After some seconds without a path, BBR can pace its next packet half a minute later.
        sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"cubic")
        sender.settimeout(HANG_S)
        receiver.settimeout(HANG_S)
        try:
            while not self._ended.wait(self._pause_s):
                began = time.monotonic()
                sender.sendall(BLOCK)
                received = b""
                while len(received) < len(BLOCK):
                    part = receiver.recv(len(BLOCK) - len(received))
                    assert part, "closed"
                    received += part
                assert received == BLOCK
                self.blocks[name] += 1
                self.longest_gap_s = max(self.longest_gap_s, time.monotonic() - began)
        except (OSError, AssertionError) as error:
            self.failures.append((name, error))

    def wait_progress(self, blocks=10):
        """Require that every stream carries this many further blocks."""
        before = dict(self.blocks)

        def has_progressed():
            assert not self.failures, self.failures
            return all(self.blocks[name] >= before[name] + blocks for name in before)

        wait_for("the streams go on", has_progressed, HANG_S + 5)


@contextmanager
def refused_datagrams():
    """Send datagrams that `REFUSING_RULE` drops, and require that none reaches the server."""
    ended = threading.Event()
    with ExitStack() as stack:
        server = stack.enter_context(opened("server", socket.AF_INET6, socket.SOCK_DGRAM))
        server.bind(("::", REFUSED_PORT))
        clients = {
            stack.enter_context(opened("client", family, socket.SOCK_DGRAM)): address
            for family, address in SERVERS.values()
        }

        def send():
            while not ended.wait(0.004):
                for client, address in clients.items():
                    client.sendto(b"refused", (address, REFUSED_PORT))

        thread = threading.Thread(target=send)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()
        assert not select.select([server], [], [], 0)[0], "a forbidden packet has passed"


def accepts(site, node):
    return site.group(node).accept_deadline_ns > boottime_ns()


@contextmanager
def traffic(site, moves=()):
    """Run streams on the fast path. None may hang, and no two gateways may announce.

    At the end, `moves` has the windows of the moves that the caller has commanded.
    """
    with ExitStack() as stack:
        stack.enter_context(refused_datagrams())
        bulk = Bulk(stack)
        stack.callback(site.lab.heal_all)
        holder, backup = wait_prepared(site)
        wait_for("an earlier move is over", lambda: not accepts(site, backup))
        checker = GateChecker(site.lab.config_file, "main", sample_s=0.005)
        stack.callback(checker.close)
        wait_for("the fast path", lambda: site.syncd(holder).fast_path.flows >= 4)
        yield bulk
        bulk.wait_progress(100)
        verdict = checker.take().verdict(moves)
        assert verdict.dual_ms == 0, verdict


@contextmanager
def dropping(lab, node, match, hook="ingress"):
    """Drop the frames that meet an nft expression at a node's switch ports, by default its own."""
    ports = ", ".join(f'"{port.port}"' for port in lab.topology.host(node).ports)
    with entered(namespace_of(SWITCH)):
        nft = Nftables()
        table = f"netdev dropping_{node}"
        chain = f"type filter hook {hook} devices = {{ {ports} }} priority -1000;"
        nft.text_cmd(f"table {table} {{ chain sent {{ {chain} {match} drop; }}; }}", "a test")
    try:
        yield
    finally:
        with entered(namespace_of(SWITCH)):
            nft.text_cmd(f"delete table {table}", "a test")
        nft.close()


def suspect_falsely(site):
    """Drop a healthy holder's signs of life until its BACKUP stands in. Return that BACKUP.

    A BACKUP that is not ready at that very moment omits the stand-in, and needs a new silence.
    """
    before = count(site, "stand_ins")

    def has_stood_in():
        return count(site, "stand_ins") > before

    def has_reacted(omitted):
        return has_stood_in() or count(site, "stand_ins_omitted") > omitted

    for _ in range(3):
        holder, backup = wait_prepared(site)
        omitted = count(site, "stand_ins_omitted")
        with dropping(site.lab, holder, f"ether type {ETHERNET_TYPE}"):
            wait_for("a stand-in, or its omission", partial(has_reacted, omitted), 2.0)
        if has_stood_in():
            return backup
    raise AssertionError("three silences have caused no stand-in")
