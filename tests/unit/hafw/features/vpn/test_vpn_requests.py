"""Test the requests about VPN users, and the memory of their handshakes."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from hafw.base.errors import RefusedError
from hafw.base.paths import NodePaths
from hafw.features.operations import vpn_jobs
from hafw.features.vpn import handshakes
from hafw.features.vpn.keys import public_key_of
from hafw.node.hosts import editor, vpn
from hafw.node.hosts.editor import HostsInForce
from hafw.policy.hosts.document import parse_hosts
from hafw.policy.hosts.edit import edited
from hafw.runtime.clients.api import Asker, encode
from hafw.runtime.clients.hosts import HostResult
from tests.unit.hafw.features.vpn.test_vpn_users import set_up

KEY = "B" * 42 + "A="


class Gateway:
    """hafwd's requests, with a hosts.yaml and a policy in place of the revisions."""

    def __init__(self, monkeypatch):
        plan, site = set_up()
        self.text = plan.texts["hosts.yaml"]
        self.policy = ""
        self.sent = b""
        self.turn = asyncio.Lock()
        self.is_in_policy = editor.HostsEditor(None, None).is_in_policy
        peers = SimpleNamespace(config=site.config, paths=NodePaths("gw1"))
        self._requests = vpn.VpnRequests(peers, Path("cluster.yaml"), self, None, dict)
        monkeypatch.setattr(self._requests, "_site", lambda _lines: site)
        monkeypatch.setattr(editor, "read_revision", lambda _paths: self)
        monkeypatch.setattr(editor, "unpack", lambda policy: {"policy.yaml": policy})
        monkeypatch.setattr(vpn_jobs, "local_gateway", lambda _scope: None)
        monkeypatch.setattr(vpn_jobs, "ask_gateway", self._answer)

    @property
    def users(self):
        return parse_hosts(self.text).vpn_users

    def in_force(self):
        return HostsInForce(1, self.text, parse_hosts(self.text))

    async def apply(self, base, edits, asker, summary):
        if not asker.dry_run:
            self.text = edited(base.text, edits)
        return HostResult(bool(edits), summary)

    def _answer(self, _paths, request, _see):
        self.sent += encode(request)
        return asyncio.run(self._requests.handle(request))


@pytest.fixture
def gateway(monkeypatch):
    return Gateway(monkeypatch)


def add(name, key="", **options):
    return vpn_jobs.add_vpn_user(None, name, Asker(), key, **options)


def test_the_private_key_is_only_in_the_profile(gateway):
    assert vpn_jobs.add_vpn_user(None, "anna", Asker(dry_run=True)).profile == ""
    result = add("anna")
    private_key = result.profile.split("PrivateKey = ")[1].split()[0]
    assert gateway.users["anna"].public_key == public_key_of(private_key)
    assert private_key not in gateway.text + repr(result)
    assert private_key.encode() not in gateway.sent


def test_a_name_or_a_key_is_never_taken_from_its_user(gateway):
    first = add("anna", KEY)
    again = add("anna", KEY)
    assert (first.changed, again.changed, again.profile) == (True, False, first.profile)
    for name, key in (("anna", ""), ("bob", KEY), ("b\nob", ""), ("bob", "x")):
        with pytest.raises(RefusedError):
            add(name, key)
    assert list(gateway.users) == ["anna"]


def test_later_users_dial_the_same_endpoint(gateway):
    add("anna", endpoint="vpn.example.org")
    assert "Endpoint = vpn.example.org:51820" in add("bob").profile


def test_no_request_sets_up_a_tunnel(gateway):
    gateway.text = ""
    with pytest.raises(RefusedError, match="no tunnel"):
        add("anna")


@pytest.mark.parametrize(
    ("policy", "is_kept"),
    [
        ("rules: [{source: [bob, anna]}]", True),
        ("rules: [{destination: 10.0.8.2/32}]", True),
        ("nat: {dnat: [{to: anna:80}]}", True),
        ("rules: [{source: [anna-pc, 10.0.8.20]}]  # anna", False),
    ],
)
def test_a_rule_neither_prevents_a_revocation_nor_passes_to_the_next_user(
    gateway, policy, is_kept
):
    add("anna")
    addresses = gateway.users["anna"].addresses
    gateway.policy = policy
    vpn_jobs.remove_vpn_user(None, "anna", Asker())
    assert gateway.users == ({"anna": ("", addresses)} if is_kept else {})
    if is_kept:
        add("bob")
        add("anna")
        assert gateway.users["anna"].addresses == addresses != gateway.users["bob"].addresses


def test_a_handshake_outlasts_a_takeover_and_a_boot(tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_LIB_ROOT", str(tmp_path))
    config = set_up()[1].config
    shown = [f"{KEY}\t1700000000\n"]
    servers = {}

    async def run_wg(_spec):
        return SimpleNamespace(text=shown.pop() if shown else f"{KEY}\t0\n")

    def boot(name, others):
        channel = SimpleNamespace(
            serve=lambda _topic, serve: servers.update({name: serve}),
            ask_about=lambda other, _topic, request, _timeout_s: servers[other](request),
        )
        paths = NodePaths(name)
        paths.lib.mkdir(parents=True, exist_ok=True)
        peers = SimpleNamespace(
            config=config, paths=paths, others=others, channel=channel, heard=lambda: others
        )
        return handshakes.HandshakeLog(peers)

    async def story():
        await boot("gw1", []).reconcile()
        backup = boot("gw2", ["gw1"])
        assert await backup.latest() == {KEY: 1700000000}
        await backup.reconcile()
        assert await boot("gw2", []).latest() == {KEY: 1700000000}

    monkeypatch.setattr(handshakes, "run_process_async", run_wg)
    asyncio.run(story())
