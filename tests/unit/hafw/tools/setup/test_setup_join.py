"""Test how a joining node fetches its files over loopback, with valid, used and wrong tokens."""

import asyncio
import os
import signal
import socket
import threading
import time
from contextlib import contextmanager
from dataclasses import replace
from ipaddress import IPv4Address, ip_interface

import msgspec
import pytest
from click.testing import CliRunner

from hafw.base.errors import HafwError, RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.cli import setup_command
from hafw.config.witness_file import for_witness
from hafw.policy.compiler.compile import policy_hash
from hafw.policy.reader import load_policy
from hafw.tools.setup import discovery, join_server
from hafw.tools.setup.adapt import adapt_cluster
from hafw.tools.setup.join_client import fetch, pack
from hafw.tools.setup.join_server import JoinServer
from hafw.tools.setup.node_files import (
    NodeFiles,
    differences,
    install_files,
    key_fingerprints,
    own_files,
    refuse_to_overwrite,
    require_keys,
)
from hafw.tools.setup.plan import FoundDevice, MachineInventory
from hafw.tools.setup.tls import client_context
from hafw.tools.setup.token import SetupToken, decode_token, encode_token
from tests.support.waiting import wait_5s as wait_for

CLUSTER = """\
name: office
nodes:
  gw1:
    id: 1
    segments:
      lan: {device: eth1, addresses: [192.0.2.1/24]}
    links:
      sync0: {device: eth2, address: 127.99.0.1/24}
  gw2:
    id: 2
    segments:
      lan: {device: eth1, addresses: [192.0.2.2/24]}
    links:
      sync0: {device: eth2, address: 127.99.0.2/24}
  wit:
    id: 3
    role: witness
    links:
      sync0: {device: eth2, address: 127.99.0.3/24}
groups:
  main:
    index: 1
    vrid: 51
    order: [gw1, gw2]
    vips:
      lan: [192.0.2.254]
"""
POLICY = """\
zones: {lan: [lan]}
ssh_from: [192.0.2.0/24]
rules:
  - {from: lan, to: self, services: [ping], action: accept}
"""


def machine(lan, link, ssh=()):
    devices = [FoundDevice("ens1", (ip_interface(f"127.99.0.{link}/24"),))]
    if lan:
        devices.append(FoundDevice("ens2", (ip_interface(f"192.0.2.{lan}/24"),)))
    return MachineInventory(tuple(devices), ssh=tuple(map(IPv4Address, ssh)))


GW2, WIT = machine(2, 2, ["203.0.113.7"]), machine(None, 3)


@pytest.fixture(autouse=True)
def _etc(tmp_path, monkeypatch):
    for root in ("RUN", "LIB", "ETC"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root.lower()))
    with socket.create_server(("127.99.0.1", 0)) as free:
        monkeypatch.setattr(join_server, "JOIN_PORT", free.getsockname()[1])


class First:
    """The first node of a cluster, which serves files to joining nodes from its own thread."""

    def __init__(self, *nodes, good_for_s=20.0, files=None, running=False):
        self.said: list[str] = []
        self.tokens: dict[str, SetupToken] = {}
        self.error: HafwError | None = None
        files = files or own_files("gw1", CLUSTER, POLICY, "gateway")
        self.handing = JoinServer(
            files, nodes, good_for_s=good_for_s, say=self.said.append, invite=self._invite,
            running=running,
        )  # fmt: skip
        self.thread = threading.Thread(target=self._run)

    def _invite(self, name, token):
        self.tokens[name] = decode_token(token)

    def _run(self):
        try:
            asyncio.run(self.handing.run())
        except HafwError as error:
            self.error = error


@contextmanager
def first(*nodes, **more):
    """Yield a listening first node, which stops once all nodes have joined or its time is up."""
    one = First(*nodes, **more)
    one.thread.start()
    try:
        wait_for("it listens", lambda: len(one.tokens) == len(nodes) or one.error)
        yield one
    finally:
        one.thread.join(30)
        assert not one.thread.is_alive()


def join(token, here, *, before=lambda _: None):
    taken: list[NodeFiles] = []
    fetch(token, here, before=before, say=lambda _: None, place=taken.append)
    return taken[0]


def test_all_get_files_that_fit_each_and_the_witness_no_sync_key_and_no_policy():
    got = {}
    with first("gw2", "wit") as one:
        waiting = threading.Thread(target=lambda: got.update(wit=join(one.tokens["wit"], WIT)))
        waiting.start()
        wait_for("the witness waits", lambda: any("wit is here" in line for line in one.said))
        assert not got
        got["gw2"] = join(one.tokens["gw2"], GW2)
        waiting.join(10)
    assert one.error is None
    own = one.handing.files
    assert got["gw2"].keys == own.keys
    assert got["wit"].keys.keys() == {"lease.key", "raft.key"}
    wanted = {"gw2": (own.cluster, own.policy), "wit": (for_witness(own.cluster), "")}
    for name, texts in wanted.items():
        assert got[name].node == name
        assert (got[name].cluster, got[name].policy) == texts
    assert "lan: {device: ens2, addresses: [192.0.2.2/24]}" in own.cluster
    assert "ssh_from: [192.0.2.0/24, 203.0.113.7]" in own.policy
    assert (NodePaths("gw1").etc.parent / "cluster.yaml").read_text() == own.cluster


def refuse(_texts):
    raise RefusedError("not what I want")


def test_a_token_is_good_once_and_after_a_refusal():
    with first("gw2", "wit") as one:
        refusing = threading.Thread(target=lambda: refused(one.tokens["wit"], WIT))
        refusing.start()
        join(one.tokens["gw2"], GW2)
        refusing.join(10)
        wait_for("it is told", lambda: "wit did not take the files: not what I want" in one.said)
        with pytest.raises(RefusedError, match=r"used already, from 127\..* somebody else has"):
            join(one.tokens["gw2"], GW2)
        assert any("presented a token that was already used" in line for line in one.said)
        join(one.tokens["wit"], WIT)
    assert one.error is None


def refused(token, here):
    with pytest.raises(RefusedError, match="not what I want"):
        join(token, here, before=refuse)


def test_who_got_the_keys_and_vanished_needs_a_new_token():
    def vanish(_files):
        raise StateError("no room on the disk")

    with first("gw2") as one:
        token = one.tokens["gw2"]
        with pytest.raises(StateError, match="no room"):
            fetch(token, GW2, before=lambda _: None, say=lambda _: None, place=vanish)
        wait_for("a new one is shown", lambda: one.tokens["gw2"] != token)
        assert any("did not confirm that they are installed" in line for line in one.said)
        with pytest.raises(RefusedError, match="used already"):
            join(token, GW2)
        join(one.tokens["gw2"], GW2)


def test_strangers_learn_nothing():
    with first("gw2") as one:
        token = one.tokens["gw2"]
        where = (str(token.addresses[0]), token.port)
        with pytest.raises(RefusedError, match="not one that hafwctl setup shows"):
            join(replace(token, secret=bytes(16)), GW2)
        for sent in (b"", b"GET / HTTP/1.0\r\n\r\n"):
            with socket.create_connection(where) as plain:
                plain.sendall(sent)
        for sent in (b"\xff\xff\xff\xff", b"\0\0\0\x02{}"):
            with client_context().wrap_socket(socket.create_connection(where)) as stream:
                stream.sendall(sent)
                assert stream.recv(100) == b""
        with pytest.raises(RefusedError, match="gw2 should have"):
            join(token, WIT)
        join(token, GW2)
    assert one.error is None


def test_another_certificate_is_told_nothing():
    with first("gw2") as one:
        token = one.tokens["gw2"]
        with pytest.raises(RefusedError, match="did not create this token"):
            join(replace(token, fingerprint=bytes(16)), GW2)
        join(token, GW2)
    assert [line for line in one.said if "token" in line] == []


def test_when_the_time_is_over_it_says_who_did_not_come():
    with first("gw2", "wit", good_for_s=0.2) as one:
        pass
    assert str(one.error) == "gw2, wit did not join in time"
    with pytest.raises(StateError, match="Does hafwctl setup still run there"):
        join(replace(one.tokens["gw2"], good_until=int(time.time()) + 60), GW2)
    with pytest.raises(RefusedError, match="expired 5 minutes ago"):
        join(replace(one.tokens["gw2"], good_until=int(time.time()) - 300), GW2)


# ---- tokens ------------------------------------------------------------------------------------


def test_a_token_is_read_as_it_was_written_and_a_damaged_one_is_refused():
    addresses = (IPv4Address("10.99.0.1"), IPv4Address("10.99.1.1"))
    token = SetupToken(addresses, 7414, bytes(range(16)), bytes(range(16, 32)), 1_800_000_000)
    text = encode_token(token)
    assert decode_token(f" {text[:30]}\n{text[30:]} ") == token
    assert text[0] != "-"
    for damaged in (text[:-1], text[1:], text.swapcase(), "", "x", "\u20ac" * 70):
        with pytest.raises(RefusedError, match="not a token, or it is incomplete"):
            decode_token(damaged)


# ---- files -------------------------------------------------------------------------------------


def test_nothing_is_overwritten_without_being_told_to():
    files = own_files("gw1", CLUSTER, POLICY, "gateway")
    install_files(files)
    prints = key_fingerprints(files.keys)
    assert differences("gw1", CLUSTER, POLICY, prints) == []
    assert install_files(files) == []
    assert own_files("gw1", CLUSTER, POLICY, "gateway") == files
    other = CLUSTER.replace("vrid: 51", "vrid: 52")
    with pytest.raises(RefusedError, match=r"(?s)-    vrid: 51\n\+    vrid: 52.*--force"):
        refuse_to_overwrite("gw1", other, POLICY, prints)
    with pytest.raises(RefusedError, match=r"raft\.key would be replaced by another key"):
        refuse_to_overwrite("gw1", CLUSTER, POLICY, {**prints, "raft.key": 7})


def test_a_lost_key_is_not_made_anew():
    install_files(own_files("gw1", CLUSTER, POLICY, "gateway"))
    require_keys("gw1", "gateway")
    NodePaths("gw1").raft_key.unlink()
    with pytest.raises(StateError, match=r"has no raft\.key: copy it"):
        require_keys("gw1", "gateway")


def test_what_is_packed_for_a_node_has_its_keys():
    files = own_files("gw1", CLUSTER, POLICY, "gateway")
    assert msgspec.json.decode(pack("gw2", files))["keys"].keys() == files.keys.keys()
    assert "sync.key" not in msgspec.json.decode(pack("wit", files))["keys"]
    with pytest.raises(RefusedError, match="there are gw1, gw2, wit"):
        pack("gw3", files)


@pytest.mark.system
def test_a_closed_terminal_leaves_all_or_nothing():
    """SIGHUP arrives at random moments while the files are being written."""
    files = own_files("gw1", CLUSTER, POLICY, "gateway")
    folder = NodePaths("gw1").etc.parent
    for turn in range(40):
        child = os.fork()
        if child == 0:
            signal.signal(signal.SIGHUP, signal.SIG_DFL)
            install_files(files)
            os._exit(0)
        time.sleep(turn * 0.0001)
        os.kill(child, signal.SIGHUP)
        os.waitpid(child, 0)
        found = sorted(path.name for path in folder.rglob("*") if path.is_file())
        assert found in ([], ["cluster.yaml", "lease.key", "policy.yaml", "raft.key", "sync.key"])
        for path in folder.rglob("*"):
            if path.is_file():
                path.unlink()


@pytest.mark.system
def test_the_files_that_a_policy_names_come_with_it(tmp_path, monkeypatch):
    policy = """zones: {lan: [lan]}
addresses: {bad: {file: lists/bad.txt}, far: {file: ../far.txt}}
classifiers: {c: {file: c.py}}
nft: own.nft
"""
    named = {
        "lists/bad.txt": "198.18.0.0/24\r\n2001:db8::7\r\n",
        "../far.txt": "198.19.0.1",
        "c.py": "def classify(packet): ...",
        "own.nft": 'include "nft.d/*.nft"',
        "nft.d/a.nft": "table inet a {}  # B\xfcro",
    }
    install_files(
        own_files("gw1", adapt_cluster(CLUSTER, "gw2", GW2.devices)[0], policy, "gateway")
    )
    own, other = tmp_path / "etc", tmp_path / "gw2/etc"
    for name, text in named.items():
        (own / name).parent.mkdir(exist_ok=True)
        (own / name).write_text(text, "utf-16")
    monkeypatch.setattr(setup_command, "require_root", lambda: None)
    monkeypatch.setattr(discovery, "read_machine", lambda: GW2)
    with first("gw2", files=setup_command.existing_files("gw1")) as one:
        assert named.items() <= join(one.tokens["gw2"], GW2).named.items()
    packed = CliRunner().invoke(setup_command.pack, ["gw2"]).stdout_bytes
    monkeypatch.setenv("HAFW_ETC_ROOT", str(other))

    def joined(*flags):
        return CliRunner().invoke(setup_command.join, ["-", "--no-start", *flags], packed)

    assert "names ../far.txt, and setup writes nothing outside" in joined().stderr
    assert not (other / "../far.txt").exists()
    (other / "../far.txt").write_text(named["../far.txt"])
    (other / "c.py").write_text("edited")
    assert "c.py would change" in str(joined().exception)
    assert (joined("--force").exit_code, joined().exit_code) == (0, 0)
    assert len({policy_hash(load_policy(at / "policy.yaml")) for at in (own, other)}) == 1


@pytest.mark.system
def test_a_running_gateway_connects_to_the_node_and_changes_no_file(tmp_path):
    """The policy of a running gateway would drop a connection from the joining node."""
    devices = {"eth1": "192.0.2.2/24", "eth2": "127.99.0.2/24"}
    found = tuple(FoundDevice(name, (ip_interface(at),)) for name, at in devices.items())
    same = replace(GW2, devices=found)
    with first("gw2", running=True, good_for_s=60) as one:
        token = one.tokens["gw2"]
        assert (token.listens, token.addresses) == (True, (IPv4Address("127.99.0.2"),))
        for wrong, here in (
            (replace(token, fingerprint=bytes(16)), same),
            (replace(token, secret=bytes(16)), same),
            (token, GW2),
        ):
            with pytest.raises(RefusedError):
                join(wrong, here)
        got = join(token, same)
    assert one.error is None
    assert (got.cluster, got.policy, got.keys) == (CLUSTER, POLICY, one.handing.files.keys)
    assert not (tmp_path / "etc").exists()
