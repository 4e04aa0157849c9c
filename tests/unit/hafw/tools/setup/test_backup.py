"""Test `hafwctl backup` and `restore` with fake daemons, and the refusal of bad files."""

import gzip
import io
import json
import random
import shutil
from base64 import b64encode
from contextlib import redirect_stdout
from ipaddress import ip_interface

import pytest
from msgspec.structs import replace

from cluster.raft.state import SetGroup, SetOrder, SetWeights, encode
from hafw.base.errors import RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.cli import backup as command
from hafw.cli import setup_start
from hafw.cli.main import main
from hafw.features.membership.keys import init_keys
from hafw.features.services.bundle import ServiceBundle, encode_bundle
from hafw.features.services.disk import read_service_file
from hafw.kernel.clock import system_ms
from hafw.ledger.decisions import Decision, PolicyLedger, Revision
from hafw.ledger.files import LEDGER, LISTS, PolicyStore, encode_with_checksum
from hafw.ledger.revisions import read_revision
from hafw.lists.spans import DELETED, FOREVER, spans_of
from hafw.node.web.tokens import LocalToken, SharedToken, read_tokens, write_tokens
from hafw.policy.reader import pack
from hafw.policy.sets.kernel_sets import StoredLists, read_lists
from hafw.tools.setup import backup_file, discovery, restore
from hafw.tools.setup.backup_file import decode_backup
from hafw.tools.setup.plan import FoundDevice, MachineInventory
from tests.support.node_facts import CONFIG, FOUNDED, ROOT, agreed, raft

CLUSTER = (ROOT / "hafw/lab/cluster.yaml").read_text()
POLICY = "zones: {lan: [lan]}\naddresses: {bad: {file: lists/bad.txt}}\nrules: []\n"
NAMED = {"lists/bad.txt": "203.0.113.200\n"}
SETTINGS = [
    SetOrder("main", ("gw2", "gw1")),
    SetGroup("main", True, 7.0),
    SetWeights("main", {"gw1": 3}),
]
SECRET = b"key\r\n\xff\0"
SHARED = SharedToken("desk", ("hosts",), "cd", "")
NOW = system_ms()
LIVE = {
    "live_blocked4": spans_of([(5, 9)], 4, (NOW, FOREVER))
    + spans_of([(2**32 - 2, 2**32 - 1)], 4, (NOW, NOW + 3_600_000)),
    "live_guests_6": spans_of([(1, 1), (2**128 - 1, 2**128 - 1)], 6, (NOW, NOW + 86_400_000)),
}
GONE = {"live_blocked6": spans_of([(7, 7)], 6, (NOW, DELETED)) + spans_of([(9, 9)], 6, (5, 6))}


def machine_of(node, **renamed):
    own = CONFIG.nodes[node]
    found = [(at.device, tuple(at.addresses)) for at in own.segments.values()]
    found += [(at.device, (at.address,)) for at in own.links.values()]
    return MachineInventory(tuple(FoundDevice(renamed.get(name, name), at) for name, at in found))


class Site:
    """A running gateway gw1 with fake daemons, which `wipe` turns into a bare machine."""

    def __init__(self, folder, monkeypatch, capsys):
        self.folder, self.root, self._capsys = folder, folder / "root", capsys
        self.etc, self.file = self.root / "etc", folder / "site.backup"
        self.machine, self.state = machine_of("gw1"), agreed(FOUNDED, *SETTINGS)
        for root in ("RUN", "LIB", "ETC"):
            monkeypatch.setenv(f"HAFW_{root}_ROOT", str(self.root / root.lower()))
        monkeypatch.delenv("HAFW_NODE", raising=False)
        monkeypatch.setattr("os.fsync", lambda _fd: None)
        monkeypatch.setattr(discovery, "read_machine", lambda: self.machine)
        for name, fake in {
            "require_root": lambda: None,
            "find_scope": lambda *_: None,
            "running_gateway": lambda _: NodePaths("gw1"),
            "ask_own_hafwd": lambda *_: {"text": CLUSTER},
            "ask_raft": lambda *_, **__: ("gw1", replace(raft("gw1"), state=encode(self.state))),
            "propose": lambda _, one: setattr(self, "state", agreed(self.state, one)),
        }.items():
            monkeypatch.setattr(command, name, fake)
        for name in ("start_hafwd", "wait_until_healthy", "print_warnings"):
            monkeypatch.setattr(setup_start, name, lambda *_: None)
        self.paths = paths = NodePaths("gw1")
        init_keys(paths)
        (self.etc / "lists").mkdir()
        for name, text in {"applied.yaml": POLICY, "policy.yaml": "an edit", **NAMED}.items():
            (self.etc / name).write_text(text)
        paths.run.mkdir(parents=True)
        paths.loaded_pack.write_bytes(pack(self.etc / "applied.yaml"))
        PolicyStore(paths).write(LISTS, encode_with_checksum(StoredLists(LIVE | GONE)))
        write_tokens(paths, [LocalToken("monitor", "read", "ab", "today"), SHARED])

    def run(self, *words):
        with pytest.raises(SystemExit) as ended:
            main([str(word) for word in words])
        self.out, self.err = self._capsys.readouterr()
        return ended.value.code

    def backup(self, *words):
        assert self.run("backup", self.file, *words) == 0, self.err

    def wipe(self):
        shutil.rmtree(self.root)
        self.state = FOUNDED

    def restore(self, *words):
        return self.run("restore", self.file, "--by-hand", *words)

    def edit(self, **fields):
        document = json.loads(gzip.decompress(self.file.read_bytes())) | fields
        self.file.write_bytes(gzip.compress(json.dumps(document).encode()))

    def files(self):
        return {path: path.read_bytes() for path in self.folder.rglob("*") if path.is_file()}

    def refuses(self, *words):
        before = self.files()
        assert self.restore(*words) == 1, self.err
        assert self.files() == before
        assert self.err.replace("\n", "").isprintable()


@pytest.fixture
def frozen_clocks(monkeypatch):
    """Running clocks are rounded to milliseconds separately, which can shift an expiry by one."""
    frozen_ms = system_ms()
    monkeypatch.setattr("hafw.kernel.clock.system_ms", lambda: frozen_ms)
    monkeypatch.setattr("hafw.kernel.clock.boot_ms", lambda: 1000)


@pytest.fixture
def site(tmp_path, monkeypatch, capsys):
    return Site(tmp_path, monkeypatch, capsys)


@pytest.fixture
def bare(site):
    site.backup("--keys")
    site.wipe()
    return site


@pytest.mark.parametrize("keys", [False, True])
def test_what_is_in_force_comes_back_and_the_keys_only_on_request(site, keys, frozen_clocks):
    old = site.paths.sync_key.read_bytes()
    site.backup(*["--keys"] * keys)
    assert site.file.stat().st_mode & 0o777 == 0o600
    assert (b64encode(old) in gzip.decompress(site.file.read_bytes())) == keys
    site.wipe()
    assert site.restore("--json") == 0, site.err
    assert json.loads(site.out)["changed"] is True
    for name, text in {"cluster.yaml": CLUSTER, "policy.yaml": POLICY, **NAMED}.items():
        assert (site.etc / name).read_text() == text
    assert read_lists(PolicyStore(site.paths)) == LIVE
    assert site.state == agreed(FOUNDED, *SETTINGS)
    assert (site.paths.sync_key.read_bytes() == old) == keys
    assert [token.name for token in read_tokens(site.paths)] == ["monitor", "desk"] * keys


def test_a_kernel_without_btf_is_refused_unless_forced(bare, monkeypatch):
    monkeypatch.setattr("cluster.gate.own_packets._BTF", bare.folder / "absent")
    bare.refuses()
    assert "BTF" in bare.err
    assert bare.restore("--force") == 0, bare.err


def test_another_gateway_is_found_by_its_addresses_and_gets_only_the_shared_tokens(bare):
    bare.machine = machine_of("gw2", sync0="ens9")
    assert bare.restore() == 0, bare.err
    assert "{device: ens9, address: 203.0.113.2/25}" in (bare.etc / "cluster.yaml").read_text()
    assert read_tokens(NodePaths("gw2")) == [SHARED]
    assert not (bare.etc / "gw2/api.pem").exists()
    assert "valid again, even if they were revoked since: desk\n" in bare.err


def test_a_restore_with_new_keys_drops_the_tokens_of_the_old_cluster(site):
    site.backup()
    site.wipe()
    site.paths.etc.mkdir(parents=True)
    write_tokens(site.paths, [SHARED])
    assert site.restore() == 0, site.err
    assert read_tokens(site.paths) == []


def test_an_interface_that_setup_would_not_propose_is_accepted(bare):
    lan, *others = bare.machine.devices
    bare.machine = MachineInventory(tuple(others))
    bare.refuses()
    bare.machine = MachineInventory(tuple(others), configured=(lan,))
    assert bare.restore() == 0, bare.err


def test_a_restore_stores_the_first_revision(bare):
    bare.restore()
    stored = read_revision(NodePaths("gw1"))
    assert (stored.number, stored.text) == (0, (bare.root / "etc/cluster.yaml").read_text())


def test_a_policy_with_a_url_is_private(bare):
    bare.edit(policy=POLICY + "# https://user:password@example.com/feed\n")
    assert bare.restore() == 0, bare.err
    assert (bare.etc / "policy.yaml").stat().st_mode & 0o777 == 0o600


def test_a_policy_with_another_name_gets_the_usual_one(bare):
    bare.edit(cluster=CLUSTER + "policy: /srv/rules.yaml\n")
    assert bare.restore() == 0, bare.err
    assert (bare.etc / "cluster.yaml").read_text() == CLUSTER + "policy: policy.yaml\n"


@pytest.mark.parametrize(
    ("module", "step"),
    [
        (restore, "restored_lists"),
        (restore, "write_atomically"),
        (command, "distribute"),
        (command, "propose"),
        (restore, "mark_complete"),
    ],
)
def test_an_interrupted_restore_goes_on(site, frozen_clocks, monkeypatch, module, step):
    def fail(*_, **__):
        raise StateError("interrupted")

    site.backup()
    site.wipe()
    with monkeypatch.context() as patch:
        patch.setattr(module, step, fail)
        assert site.restore() == 1
    key = site.paths.lease_key.read_bytes()
    if step in ("propose", "mark_complete"):
        site.paths.era.write_text("1")  # hafwd has started.
    assert site.restore() == 0, site.err
    assert (site.paths.lease_key.read_bytes(), site.state) == (key, agreed(FOUNDED, *SETTINGS))
    assert read_lists(PolicyStore(site.paths)) == LIVE
    site.paths.era.write_text("1")
    site.refuses("--force")


def test_a_dry_run_the_witness_and_existing_files_change_nothing(bare):
    assert (bare.restore("--dry-run"), bare.root.exists()) == (0, False)
    bare.refuses("--node", "wit")
    bare.machine = MachineInventory((FoundDevice("eth0", (ip_interface("10.0.0.1/8"),)),))
    bare.refuses()
    bare.machine = machine_of("gw1")
    bare.etc.mkdir(parents=True)
    (bare.etc / "policy.yaml").write_text("mine")
    bare.refuses()
    assert bare.restore("--force") == 0, bare.err


def test_a_backup_replaces_only_a_backup_and_waits_for_a_confirmation(site):
    site.backup()
    site.backup()
    (link := site.folder / "link").symlink_to(site.file)
    for other in (site.etc / "policy.yaml", link):
        assert site.run("backup", other) == 1
    assert (site.etc / "policy.yaml").read_text() == "an edit"
    trial = Decision(1, "a", (Revision(1, "", confirm_s=60),))
    PolicyStore(site.paths).write(LEDGER, encode_with_checksum(PolicyLedger(trial)))
    assert site.run("backup", site.file) == 1


def naming(name):
    policy = POLICY.replace("lists/bad.txt", json.dumps(name))
    return {"policy": policy, "named": {name: "192.0.2.9\n"}}


def entries(*rows, name="live_blocked4"):
    return {"lists": {name: [[first, last, 1, None] for first, last in rows]}}


ODD = {
    "newer": {"hafw_backup": 2},
    "wrong type": {"cluster": 5},
    "invalid cluster.yaml": {"cluster": "name: \x1b[2J"},
    "invalid policy": {"policy": "rules: [{from: nowhere}]"},
    "missing list file": {"named": {}},
    "file above": naming("../../above.txt"),
    "file over a key": naming("gw1/lease.key"),
    "file among another node's keys": naming("gw2/api-tokens.json"),
    "file over cluster.yaml": naming("./cluster.yaml"),
    "file below policy.yaml": naming("policy.yaml/x"),
    "directory": naming("lists/.."),
    "long name": naming("x" * 300),
    "key elsewhere": {"keys": {"../lease.key": "AAAA"}},
    "short keys": {"keys": dict.fromkeys(("lease.key", "sync.key", "raft.key"), "AAAA")},
    "API file elsewhere": {"api": {"../../x": "AAAA"}},
    "damaged tokens": {"api": {"api-tokens.json": "AAAA"}},
    "no address": entries(("x", "y")),
    "wrong family": entries(("::1", "::1")),
    "reversed": entries(("10.0.0.2", "10.0.0.1")),
    "overlap": entries(("10.0.0.1", "10.0.0.5"), ("10.0.0.5", "10.0.0.6")),
    "no set": entries(name="../x4"),
    "unknown group": {"groups": {"other": {"order": ["gw1"]}}},
    "wrong order": {"groups": {"main": {"order": ["gw1", "wit"]}}},
}


@pytest.mark.parametrize("fields", ODD.values(), ids=ODD)
def test_an_odd_backup_is_refused_and_nothing_is_written(bare, fields):
    bare.edit(**fields)
    bare.refuses("--force")


def test_files_outside_are_only_unpacked_and_unnamed_ones_are_dropped(bare):
    outside, into = bare.folder / "outside.txt", bare.folder / "into"
    fields = naming(str(outside))
    bare.edit(policy=fields["policy"], named=fields["named"] | {"stray": "x", "../stray": "x"})
    bare.refuses()
    assert bare.restore("--unpack", into) == 0, bare.err
    copy = into / "elsewhere" / outside.relative_to("/")
    assert set(bare.files()) == {bare.file, into / "cluster.yaml", into / "policy.yaml", copy}
    bare.refuses("--unpack", into)
    shutil.copy(copy, outside)
    (into / "cluster.yaml").write_text(CLUSTER + "# edited\n")
    assert bare.restore("--cluster", into / "cluster.yaml") == 0, bare.err
    assert (bare.etc / "cluster.yaml").read_text().endswith("# edited\n")
    assert not [path for path in bare.files() if path.name == "stray"]


def test_every_truncation_and_random_damage_is_noticed(bare):
    content, rng = bare.file.read_bytes(), random.Random(1)
    whole = decode_backup(content, "file")
    for bad in (*(content[:size] for size in range(len(content))), content * 2, b"\x1f\x8b" * 9):
        with pytest.raises(RefusedError):
            decode_backup(bad, "file")
    for _ in range(300):
        damaged = bytearray(content)
        damaged[rng.randrange(len(content))] ^= 1 << rng.randrange(8)
        try:
            assert decode_backup(bytes(damaged), "file") == whole  # gzip's header has a date.
        except RefusedError:
            continue


def test_size_and_depth_are_limited(bare, monkeypatch):
    bare.file.write_bytes(gzip.compress(b'{"hafw_backup":1,"x":' + b"[" * 100_000))
    bare.refuses()
    monkeypatch.setattr(backup_file, "BYTES_MAX", 1 << 16)
    bare.file.write_bytes(gzip.compress(b'{"hafw_backup":1' + b" " * (1 << 20) + b"}"))
    with pytest.raises(RefusedError, match="more than"):
        decode_backup(bare.file.read_bytes(), "file")
    assert bare.run("restore", "/dev/zero") == 1


@pytest.fixture
def service_file(site, monkeypatch):
    """Return a service's file that has `SECRET` in the revision, and a draft on the disk."""
    file = site.folder / "vpn.conf"
    file.write_bytes(SECRET)
    bundle = ServiceBundle(files={str(file): read_service_file(str(file))})
    store = PolicyStore(site.paths)
    revision = Revision(1, "", services=store.stage(encode_bundle(bundle)))
    store.write(LEDGER, encode_with_checksum(PolicyLedger(Decision(1, "a", (revision,)))))
    file.write_text("draft")
    text = f"{CLUSTER}services: {{vpn: {{files: [{file}, {file}.absent]}}}}\n"
    monkeypatch.setattr(command, "ask_own_hafwd", lambda *_: {"text": text})
    return file


def test_a_redirected_backup_with_service_files_is_private_and_says_so(site, service_file):
    with site.file.open("w") as output, redirect_stdout(output):
        site.file.chmod(0o644)
        assert site.run("backup", "-") == 0, site.err
    assert site.file.stat().st_mode & 0o777 == 0o600
    assert "Keep the backup secret" in site.err
    saved = decode_backup(site.file.read_bytes(), "the backup")
    assert saved.services[str(service_file)].content == SECRET


def test_a_restore_names_the_vpn_peers_and_asks(site, service_file, monkeypatch):
    key = f"{'a' * 42}A="
    peer = f"[Peer]\nPublicKey = {key}\nAllowedIPs = 10.0.8.10/32\n".encode()
    site.backup()
    services = json.loads(gzip.decompress(site.file.read_bytes()))["services"]
    services[str(service_file)]["content"] = b64encode(peer).decode()
    site.edit(services=services)
    site.wipe()
    monkeypatch.setattr(setup_start, "apply_services", lambda *_: None)
    monkeypatch.setattr("sys.stdin", io.StringIO("\n"))
    site.refuses()
    assert f"{key} (10.0.8.10/32)" in site.err
    assert site.restore("--yes") == 0, site.err
    assert service_file.read_bytes() == peer


def test_the_dhcp_leases_that_have_not_ended_are_restored(site, monkeypatch):
    def lease(ends_s, host):
        return f"{NOW // 1000 + ends_s} 02:00:00:00:00:{host} 192.0.2.{host} pc{host} *\n"

    options = site.folder / "dnsmasq.conf"
    leases = site.folder / "leases"
    options.write_text(f"dhcp-leasefile={leases}\n")
    duid = "duid 00:01:02:03\n"
    ipv6 = f"{NOW // 1000 + 7200} 7 2001:db8:1::30 pc30 00:01:02:04\n"
    leases.write_text(lease(3600, 30) + lease(-60, 31) + duid + ipv6)
    text = f"{CLUSTER}services: {{dns: {{unit: dnsmasq, files: [{options}]}}}}\n"
    monkeypatch.setattr(command, "ask_own_hafwd", lambda *_: {"text": text})
    monkeypatch.setattr(setup_start, "apply_services", lambda *_: None)
    site.backup()
    saved = decode_backup(site.file.read_bytes(), "the backup").dhcp_leases
    site.edit(dhcp_leases=[*saved, "no lease"])
    site.wipe()
    options.unlink()
    leases.write_text(lease(4000, 32))
    assert site.restore() == 0, site.err
    expected = lease(3600, 30) + lease(4000, 32) + duid + ipv6
    assert sorted(leases.read_text().splitlines()) == sorted(expected.splitlines())


def test_only_listed_service_files_are_unpacked_privately_and_unchanged(site, service_file):
    site.backup()
    services = json.loads(gzip.decompress(site.file.read_bytes()))["services"]
    site.edit(services=services | {"/../../unlisted": services[str(service_file)]})
    directory = site.folder / "unpacked"
    before = site.files()
    assert site.run("restore", site.file, "--unpack", directory) == 0, site.err
    copy = directory / "services" / service_file.relative_to("/")
    written = dict(site.files().items() - before.items())
    assert written.pop(copy) == SECRET
    assert set(written) == {directory / name for name in ("cluster.yaml", "policy.yaml", *NAMED)}
    assert copy.stat().st_mode & 0o777 == 0o600
