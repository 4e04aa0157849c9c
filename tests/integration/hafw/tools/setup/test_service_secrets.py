"""Follow a secret in a service's file through setup, failed applies, a backup and a restore.

The lab's gateways share the file itself. tests/simulation/test_service_files.py separates them.
For the same reason, the variants of the file that may differ between the gateways are equal.
"""

import base64
import http.client
import re
import secrets
import shlex
import shutil
import ssl
from contextlib import closing, suppress
from pathlib import Path

import pytest

from hafw.base.paths import NodePaths
from hafw.lab.lab import Lab
from hafw.runtime.clients.namespace import node_namespace
from tests.support.bare_machine import PROGRAM
from tests.support.operated_site import FOLDER, LONG_S, BareMachines
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("setup")]
CLUSTER = (FOLDER / "cluster.yaml").read_text()
CLUSTER += "lease: {heartbeat_ms: 100, lease_ms: 1000}\nsync: {beacon_ms: 100}\n"
SETTINGS = """
api: {{enabled: true}}
notify:
  all: {{command: 'env >>{folder}/notified', user: root}}
services:
  vpn:
    files: [{file}]
    check: 'cat "$HAFW_FILE"; cat "$HAFW_FILE" >&2; ! grep invalid "$HAFW_FILE"'
    reload: 'tee {folder}/$HAFW_NODE.loaded <{file} >&2; ! grep fatal {file}'
    status: 'cat {file} >&2; test ! -e {folder}/$HAFW_NODE.down'
  keys:
    files: [{folder}/keys/]
    node_files: [{folder}/node/identity]
    check: 'cd "$HAFW_ROOT{folder}"; cat keys/* node/* >&2; ! grep -r invalid keys node'
    reload: 'cd {folder}; cat keys/* node/identity >&2; ! grep -r fatal keys node/identity'
"""
ON_ALL_NODES = ("/", "/metrics", "/api/v1/status", "/api/v1/overview", "/api/v1/history")
ON_GATEWAYS = (
    "/api/v1/policy",
    "/api/v1/revisions",
    "/api/v1/revisions/diff?old=0&new=1",
    "/api/v1/revisions/diff?old=1&new=2",
    "/api/v1/revisions/diff?old=1&new=3",
    "/api/v1/revisions/diff?old=1&new=4",
)


@pytest.fixture
def site(lab_alone, tmp_path):
    (tmp_path / "cluster.yaml").write_text(CLUSTER)
    lab = Lab(tmp_path / "cluster.yaml")
    lab.up(bare=True)
    try:
        with closing(BareMachines(lab, tmp_path)) as made:
            yield made
    finally:
        lab.down()


def api_answers(site, node):
    """Return the answers of a node's API by their paths."""
    token = site.ask(node, "api", "token", "add", "reader")["token"]
    context = ssl.create_default_context(cafile=site.machines[node].etc / node / "api.pem")
    context.check_hostname = False
    answers = {}
    for path in ON_ALL_NODES + (() if node == "wit" else ON_GATEWAYS):
        client = http.client.HTTPSConnection("127.0.0.1", 7417, timeout=60, context=context)
        with node_namespace(node, NodePaths(node)), closing(client):
            client.request("GET", path, headers={"Authorization": f"Bearer {token}"})
            response = client.getresponse()
            answers[f"{node} {path}"] = response.read()
        assert response.status == 200, answers[f"{node} {path}"]
    return answers


def files_below(*directories):
    found = {}
    for directory in directories:
        for path in directory.rglob("*"):
            with suppress(FileNotFoundError):
                if path.is_file():
                    found[path] = path.read_bytes()
    return found


def holders(secret, contents):
    """Return the places that have the secret, plainly or in Base64 as JSON would have it."""
    forms = [secret.encode()]
    forms += [base64.b64encode(secret[start : start + 24].encode()) for start in range(3)]
    return [place for place, content in contents.items() if any(form in content for form in forms)]


def test_a_secret_stays_with_root_on_the_gateways_and_in_the_backup(site):
    secret = secrets.token_hex(16)
    folder = site.folder
    file = folder / "vpn" / "peers"
    file.parent.mkdir()
    good = f"key {secret}\n"
    file.write_text(good)
    file.chmod(0o640)
    shutil.chown(file, "daemon", "daemon")
    member = folder / "keys" / "first"
    identity = folder / "node" / "identity"
    variants = [identity.with_suffix(f".{node}") for node in ("gw1", "gw2")]
    for other in (member, *variants):
        other.parent.mkdir(exist_ok=True)
        other.write_text(good)
    site.set_up(CLUSTER + SETTINGS.format(folder=folder, file=file), "gw2", "wit")

    assert identity.read_text() == good

    public = {}
    added = member.with_name("second")
    for fault in ("invalid", "fatal"):
        for edited in ([added], variants):
            for other in edited:
                other.write_text(f"{fault} {secret}\n")
            site.run("gw2", "config", "apply", code=1)
            public[fault, edited[0]] = site.machines["gw2"].output.read_bytes()
            assert b"service keys" in public[fault, edited[0]]
            site.run("gw2", "config", "show", "--to", site.machines["gw2"].etc)
            assert (added.exists(), identity.read_text()) == (False, good)
    for fault in ("invalid", "fatal"):
        file.write_text(f"{fault} {secret}\n")
        site.run("gw2", "config", "apply", code=1)
        public[fault] = site.machines["gw2"].output.read_bytes()
    assert file.read_text() == (folder / "gw1.loaded").read_text() == good
    history = site.ask("gw1", "config", "history")
    assert history[-1]["changes"] == ["services"]
    public["history"] = str(history).encode()
    file.write_text(f"draft {secret}\n")
    added.write_text(f"added {secret}\n")
    added.chmod(0o600)
    assert secret not in site.ask("gw1", "config", "diff")["diff"]
    diff = site.ask("gw1", "config", "diff", "--private")["diff"]
    assert f"+draft {secret}" in diff
    assert f"+added {secret}" in diff
    (folder / "gw1.down").touch()
    notified = folder / "notified"
    notified.touch()
    wait_for("the failure is notified", lambda: "status command" in notified.read_text(), 40)

    for node in site.machines:
        public |= api_answers(site, node)
    assert b"service_file_edited" in public["wit /api/v1/status"]
    witness = NodePaths("wit")
    public |= files_below(witness.lib, witness.run, site.machines["wit"].etc)
    public |= {log: log.read_bytes() for log in (notified, *folder.glob("*.hafwd.log"))}
    assert holders(secret, public) == []
    for paths in map(NodePaths, ("gw1", "gw2")):
        found = holders(secret, files_below(paths.lib, paths.run))
        private = (paths.revisions, paths.staged, paths.replaced_files, paths.run / "units")
        assert any(path.parent == paths.revisions for path in found)
        for path in found:
            assert any(path.is_relative_to(directory) for directory in private)
            assert (path.stat().st_uid, path.stat().st_mode & 0o077) == (0, 0), path

    backup = folder / "site.backup"
    saved = site.ask("gw2", "backup", backup)["service_files"]
    assert set(saved) - {str(added)} == set(map(str, (file, member, *variants)))
    assert backup.stat().st_mode & 0o777 == 0o600
    site.run("gw1", "config", "show", "--to", site.machines["gw1"].etc)
    assert file.read_text() == good
    site.lose(*site.machines)
    for directory in (file.parent, member.parent, identity.parent):
        shutil.rmtree(directory)
    for name in ("gw1.down", "gw2.loaded"):
        (folder / name).unlink()
    site.build("gw1", ("gw2", "wit"), "restore", backup)
    assert (folder / "gw2.loaded").read_text() == good
    assert (member.read_text(), identity.read_text(), added.exists()) == (good, good, False)
    assert (file.owner(), file.group(), file.stat().st_mode & 0o777) == ("daemon", "daemon", 0o640)
    assert holders(secret, files_below(NodePaths("gw2").revisions))
    assert not holders(secret, files_below(witness.lib, witness.run, site.machines["wit"].etc))


def renew(site, hook, number):
    """Store a certificate as certbot does, run the hook on gw1, and return its exit code."""
    lineage = site.folder / "live"
    lineage.mkdir(exist_ok=True)
    for name in ("fullchain", "privkey"):
        archived = site.folder / f"{name}{number}.pem"
        archived.write_text(f"{name} {number}\n")
        (lineage / f"{name}.pem").unlink(missing_ok=True)
        (lineage / f"{name}.pem").symlink_to(archived)
    machine = site.machines["gw1"]
    with machine.output.open("wb") as output:
        process = machine.start(output, "env", f"RENEWED_LINEAGE={lineage}", "sh", "-c", hook)
    return process.wait(LONG_S)


def test_the_manuals_hook_applies_a_certificate_and_nobodys_draft(site):
    manual = (Path(__file__).parents[5] / "docs/reference/services.md").read_text()
    (hook,) = re.findall(
        r"```sh\n(#!/bin/sh\n# /usr/local/sbin/deploy-cert.*?)```", manual, re.DOTALL
    )
    directory = site.folder / "tls"
    directory.mkdir()
    hook = hook.replace("/etc/nginx/tls", str(directory))
    gw1 = site.machines["gw1"]
    (gw1.programs / "hafwctl").write_text(f'#!/bin/sh\nexec {shlex.join(PROGRAM)} "$@"\n')
    (gw1.programs / "hafwctl").chmod(0o755)
    reload = f"cat {directory}/* >{site.folder}/$HAFW_NODE.loaded; true"
    services = f"services: {{web: {{files: [{directory}/], reload: '{reload}'}}}}\n"
    site.set_up(CLUSTER + services, "gw2", "wit")
    loaded = site.folder / "gw2.loaded"
    for number in (1, 2):
        assert renew(site, hook, number) == 0, gw1.output.read_text()
        assert loaded.read_text() == f"fullchain {number}\nprivkey {number}\n"
    assert (directory / "privkey.pem").lstat().st_mode == 0o100600

    history = site.ask("gw1", "config", "history")
    with (gw1.etc / "policy.yaml").open("a") as policy:
        policy.write("# A colleague's draft.\n")
    assert renew(site, hook, 3) == 1
    assert site.ask("gw1", "config", "history") == history
    wait_for("status reports it", lambda: "service_file_edited" in str(site.status("gw1")), 30)
    site.run("gw1", "config", "apply")
    assert loaded.read_text() == "fullchain 3\nprivkey 3\n"
