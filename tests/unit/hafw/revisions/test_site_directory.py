"""Test how a site directory carries the services' files, and keeps their secrets apart."""

import random
import shutil
from pathlib import Path

import pytest

from hafw.base.errors import StateError
from hafw.config.load import parse_cluster
from hafw.features.services.bundle import FileAccess, ServiceBundle, ServiceFile, contents_of
from hafw.features.services.disk import collect_bundle
from hafw.revisions.losses import deleted_secrets
from hafw.revisions.site_directory import SiteDirectory
from hafw.revisions.site_secrets import only_secrets, with_secrets, without_secrets
from tests.support.revision_world import OLD

PRIVATE = FileAccess("root", "root", 0o600)
SHARED = FileAccess("frr", 4711, 0o644)
TUNNEL, DNS = "/srv/sample/wg0.conf", "/srv/sample/dns.conf"
PASSWORD, PEM = "/srv/sample.d/password", "/srv/sample.d/server.pem"
HOSTS = "/srv/sample.d/my hosts"
FILES = {
    TUNNEL: ServiceFile(b"[Interface]\nPrivateKey = s3cret\n[Peer]\nPublicKey = BOB\n", PRIVATE),
    DNS: ServiceFile(b"server=203.0.113.53\n", SHARED),
    PASSWORD: ServiceFile(b"[Peer]\nPassword = s3cret\n", PRIVATE),
    PEM: ServiceFile(b"-----BEGIN PRIVATE KEY-----\ns3cret\n", SHARED),
    HOSTS: ServiceFile(b"192.0.2.10 printer\n", SHARED),
}
CLUSTER = f"{OLD}services: {{sample: {{files: [{TUNNEL}, {DNS}, /srv/sample.d/]}}}}\n"
CONFIG = parse_cluster(Path("cluster.yaml"), CLUSTER)
IN_FORCE = collect_bundle(CONFIG, ServiceBundle(), FILES)


@pytest.fixture
def site(tmp_path):
    made = SiteDirectory(tmp_path / "cluster.yaml", CONFIG, ["lists/bans.txt"])
    for name in ("cluster.yaml", "policy.yaml", "lists/bans.txt", "README.md", ".git/config"):
        put(made, name)
    made.write(made.exported(IN_FORCE, private=False))
    return made


def put(site, name, content=b""):
    (file := site.root / name).parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content)


def read(site, in_force=IN_FORCE):
    site.require_usable(None, is_whole=True)
    return site.read_bundle(in_force)


def test_a_checkout_has_no_secret_and_changes_nothing(site):
    files = [file for file in site.root.rglob("*") if file.is_file()]
    assert not any(b"s3cret" in file.read_bytes() for file in files)
    assert read(site) == IN_FORCE
    (site.root / "services/permissions.txt").unlink()
    assert read(site) == IN_FORCE


def test_bare_machines_need_the_secrets_and_get_owners_and_modes(site):
    with pytest.raises(StateError, match="secrets/srv/"):
        read(site, ServiceBundle())
    assert site.read_bundle(ServiceBundle(), needs_secrets=False)
    site.write(site.exported(IN_FORCE, private=True))
    assert read(site, ServiceBundle()).services == IN_FORCE.services
    assert (site.root / f"secrets{TUNNEL}").stat().st_mode & 0o777 == 0o600


def test_a_secret_is_changed_in_its_own_file(site):
    put(site, f"secrets{PASSWORD}", b"another\n")
    put(site, f"secrets{TUNNEL}", b"[Interface]\r\nPrivateKey=another\r\n")
    found = contents_of(read(site).files)
    assert found[PASSWORD] == b"another\n"
    assert found[TUNNEL] == FILES[TUNNEL].content.replace(b"s3cret", b"another")


@pytest.mark.parametrize(
    "name",
    [
        "wg0.conf",
        TUNNEL[1:],
        "lists/other.txt",
        "services/srv/sample/wg1.conf",
        "services/srv/sample.d/deeper/hosts",
        f"secrets{DNS}",
        "secrets/wg0.conf",
    ],
)
def test_a_file_that_would_be_ignored_is_refused(site, name):
    put(site, name)
    with pytest.raises(StateError, match=name):
        read(site)


def test_the_gateways_own_directory_cannot_have_services(site):
    with pytest.raises(StateError):
        site.require_usable(site.cluster_file, is_whole=False)


@pytest.mark.parametrize("name", [f"services{DNS}", "services/srv/sample.d"])
def test_no_link_is_followed(site, name, tmp_path_factory):
    target = shutil.move(site.root / name, tmp_path_factory.mktemp("outside"))
    (site.root / name).symlink_to(target)
    with pytest.raises(StateError):
        read(site)


def test_no_secret_is_deleted_by_leaving_its_file_out(site):
    (site.root / f"services{HOSTS}").unlink()
    assert read(site).files[HOSTS] is None
    assert not deleted_secrets(IN_FORCE, read(site))
    shutil.rmtree(site.root / "services/srv/sample.d")
    assert len(deleted_secrets(IN_FORCE, read(site))) == 2
    (site.root / f"services{TUNNEL}").unlink()
    with pytest.raises(StateError, match=TUNNEL):
        read(site)


def test_a_new_export_removes_what_the_revision_has_lost(site):
    site.write(site.exported(IN_FORCE, private=True))
    later = collect_bundle(CONFIG, IN_FORCE, FILES | {PASSWORD: None, HOSTS: None})
    site.write(site.exported(later, private=False))
    assert read(site, later) == later


def test_a_new_file_with_a_secret_is_private(site):
    put(site, "services/srv/sample.d/anna.conf", b"[Peer]\nPublicKey = A\nPresharedKey = B\n")
    assert read(site).files["/srv/sample.d/anna.conf"].access == PRIVATE


@pytest.mark.parametrize("line", ["root 0600 /a", "root:root 4755 /a", "root:root 0600 /a/../b"])
def test_a_bad_line_of_permissions_is_named(site, line):
    put(site, "services/permissions.txt", f"\ufeff# Modes.\r\n{line}\r\n".encode())
    with pytest.raises(StateError, match=r"permissions\.txt:2"):
        read(site)


def random_section(rng, name):
    """Return a section as people type it. Its secrets have the section's name in them."""
    equals = rng.choice(["=", " = ", "\t=  "])
    end = rng.choice(["\n", "\r\n", " # A comment.\n"])
    if name == "Interface":
        lines = [f"PrivateKey{equals}s3cret-{name}", "ListenPort = 51820"]
    else:
        lines = [f"PublicKey{equals}{name}", f"PresharedKey{equals}s3cret-{name}"]
    lines += rng.choice([[], [f"# PrivateKey = s3cret-old-{name}"]]) * (name == "Interface")
    rng.shuffle(lines)
    lines.insert(0, "[Interface]" if name == "Interface" else "[Peer]")
    text = "".join(line + end for line in lines)
    return rng.choice([text, text.replace("Key", "key")]).encode()


@pytest.mark.parametrize("seed", range(50))
def test_each_key_returns_to_its_section_after_any_edit_of_the_peers(seed):
    rng = random.Random(seed)
    sections = [random_section(rng, name) for name in ("Interface", *"ABCDE")]
    in_force = ServiceFile(b"".join(sections), PRIVATE)
    kept = rng.sample(sections, rng.randint(1, len(sections)))
    edit = b"".join(without_secrets(ServiceFile(section, PRIVATE)) for section in kept)
    assert b"s3cret" not in edit
    for source in (in_force.content, only_secrets(in_force)):
        assert with_secrets(edit, [source]) == b"".join(kept)
