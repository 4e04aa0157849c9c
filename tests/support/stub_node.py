"""hafwd with stubs in place of its children and workers: `python stub_node.py ROLE ...`.

hafwd cannot tell the stubs from the real programs: the daemons hold the real lock, bind the real
socket and send real messages. Files in the directory HAFW_STUBS control them:

- ``setup.error``, ``policy.error``: that worker fails with the file's text.
- ``policy.hold``: a policy load waits while the file exists, for at most 10 s.
- ``policy.foreign``: lists the chains of other programs.
- ``down``: an interface is reported as down.
- ``tables``, ``forwarding``: stand for the kernel's nftables and its forwarding sysctl.
- ``runs``: gets a line for every run of a worker.
"""

import json
import os
import signal
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path
from unittest.mock import AsyncMock

from cluster.raft.state import State
from cluster.raft.state import encode as encode_assignment
from hafw.base.conditions.hafwd import INTERFACE_DOWN
from hafw.base.errors import HafwError
from hafw.base.ipc.messages import (
    ConfigOffered,
    ConfigureReply,
    ConfigureRequest,
    LeasedStatus,
    LoopDelay,
    MoveReply,
    MoveRequest,
    RaftStatus,
    StatusRequest,
    SyncdStatus,
    decode_leased,
    decode_syncd,
    encode,
    encode_raft,
)
from hafw.base.paths import NodePaths
from hafw.base.process.instance import claim_instance
from hafw.config.running import ConfigOffers
from hafw.node.daemon import parse_arguments, run_hafwd
from hafw.node.dependencies import HafwdDependencies

STUBS = Path(os.environ.get("HAFW_STUBS", "/nonexistent"))


def main():
    role, arguments = sys.argv[1], sys.argv[2:]
    if role == "hafwd":
        return hafwd(arguments)
    options = parse_arguments(arguments[:4])
    if role in ("leased", "syncd", "raftd"):
        return daemon(role, NodePaths(options.node))
    with (STUBS / "runs").open("a") as runs:
        runs.write(f"{role} {' '.join(arguments[4:])}\n")
    error_file = STUBS / f"{role}.error"
    error = error_file.read_text() if error_file.exists() else ""
    if role == "policy":
        return policy(arguments, error)
    if error:
        sys.stderr.write(f"hafw.node.network.setup: error: {error}\n")
        return 1
    (STUBS / "devices").touch()
    return 0


def hafwd(arguments):
    from hafw.ledger.pending_flows import Rules
    from hafw.revisions import refused_flows

    def program(role):
        return (sys.executable, __file__, role)

    def set_forwarding(on, _devices):
        file, wanted = STUBS / "forwarding", "1" if on else "0"
        was = file.read_text() if file.exists() else "0"
        if was != wanted or not file.exists():  # Else it could overwrite what a test just wrote.
            file.write_text(wanted)
        return [] if was == wanted else ["net.ipv4.ip_forward"]

    # The stub of the policy worker loads no rules by which flows could be judged.
    refused_flows.copy_rules = lambda *_: Rules("stub", "stub")
    refused_flows.RefusedFlows._ask_worker = AsyncMock(return_value=0)
    parts = HafwdDependencies(
        children={name: program(name) for name in ("leased", "syncd", "raftd")},
        setup=program("setup"),
        policy=program("policy"),
        missing_features=lambda *_: [],
        check_node=lambda *_: (
            [] if (STUBS / "devices").exists() else ["hv1-lan is missing"],
            [INTERFACE_DOWN(segment="lan", link="", interface="lan0")]
            if (STUBS / "down").exists()
            else [],
        ),
        policy_in_kernel=(STUBS / "tables").exists,
        set_forwarding=set_forwarding,
        dead_ends=lambda *_: [],
    )
    try:
        run_hafwd(parse_arguments(arguments), parts)
    except HafwError as error:
        sys.stderr.write(f"hafwd: error: {error}\n")
        return 1
    return 0


def policy(arguments, error):
    others = STUBS / "policy.foreign"
    foreign = others.read_text().splitlines() if others.exists() else []
    drops = [line for line in foreign if "drop" in line]
    told = {"foreign": foreign, "foreign_drops": drops}
    if error or "--verify" in arguments:
        sys.stdout.write(json.dumps({"ok": not error, "error": error, **told}) + "\n")
        return 1 if error else 0
    deadline = time.monotonic() + 10
    while (STUBS / "policy.hold").exists() and time.monotonic() < deadline:
        time.sleep(0.01)
    (STUBS / "tables").touch()
    file = arguments[arguments.index("--policy") + 1]
    sys.stdout.write(json.dumps({"ok": True, "hash": f"hash of {Path(file).name}", **told}) + "\n")
    return 0


def daemon(role, paths):
    address = paths.leased_socket if role == "leased" else paths.syncd_socket
    try:
        instance = claim_instance(paths, role)
    except HafwError as error:
        sys.stderr.write(f"hafw-{role}: error: {error}\n")
        return 1

    def stop(_number, _frame):
        with (STUBS / "stops").open("a") as stops:
            stops.write(f"{role}\n")
        instance.release()
        os._exit(0)

    signal.signal(signal.SIGTERM, stop)
    if role == "raftd":
        return raftd(paths)
    address.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as bound:
        bound.bind(str(address))
        while True:
            datagram, sender = bound.recvfrom(65536)
            # A client that asked while this process was stopped may be gone.
            with suppress(FileNotFoundError, ConnectionRefusedError):
                request = decode_leased(datagram) if role == "leased" else decode_syncd(datagram)
                if role == "syncd" and isinstance(request, ConfigOffered):
                    ConfigOffers(paths, role).take()
                elif isinstance(request, StatusRequest):
                    answer = leased_status() if role == "leased" else syncd_status()
                    bound.sendto(encode(answer), sender)
                elif isinstance(request, ConfigureRequest):
                    bound.sendto(encode(ConfigureReply(request.digest)), sender)
                elif isinstance(request, MoveRequest):
                    with (STUBS / "moves").open("a") as moves:
                        moves.write("dry run\n" if request.dry_run else "move\n")
                    reason = "" if request.dry_run else "gw2 is not synced"
                    bound.sendto(encode(MoveReply(False, False, 0, reason)), sender)


def raftd(paths):
    paths.raftd_socket.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listening:
        listening.bind(str(paths.raftd_socket))
        listening.listen()
        listening.settimeout(1.0)
        while STUBS.exists():  # Exit with the test, which may not know this pid.
            try:
                connection, _ = listening.accept()
            except TimeoutError:
                continue
            with connection, suppress(OSError):
                connection.recv(65536)
                connection.send(encode_raft(raft_status()))
    return 0


def raft_status():
    return RaftStatus(
        node_id=1, pid=os.getpid(), uid=0, role="follower", leader_id=2, term=1, commit=1,
        applied=1, entries=1, quorum=True, read_only=False, recovering="", peers=[],
        state=encode_assignment(State()), digest="", counters={}, alarms=[],
    )  # fmt: skip


def leased_status():
    return LeasedStatus(
        node_id=1, pid=os.getpid(), session=1, era=1, now_ns=0, may_vote=True, votes_from_ns=0,
        voters_id=1, voters_hash="", realtime=False, groups=[], peers=[],
        loop_delay=LoopDelay(0, 0, 0), counters={"stub": 1}, alarms=[],
    )  # fmt: skip


def syncd_status():
    return SyncdStatus(1, os.getpid(), 1, 0, "stub", [], [], {}, [])


if __name__ == "__main__":
    sys.exit(main())
