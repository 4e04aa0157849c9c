"""Test that revisions carry the services' files. Each gateway has a file tree of its own."""

import os
import shutil
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from hafw.base.errors import HafwError, RefusedError
from hafw.features.services import disk
from hafw.features.services.drafts import set_aside
from hafw.features.services.installer import writing_lock
from hafw.ledger.files import PolicyStore
from hafw.revisions import service_files
from tests.support.revision_world import NEW, NEW_POLICY, OLD, OLD_POLICY, World, current_node

VPN = "/vpn/peers"
DNS = "/dns/hosts"
VPN_ONLY = f"{OLD}services:\n  vpn: {{files: [{VPN}]}}\n"
BOTH = f"{VPN_ONLY}  dns: {{files: [{DNS}]}}\n"
EXTRA = "/dns/extra"
WITH_EXTRA = BOTH.replace(DNS, f"{DNS}, {EXTRA}")


def on(node, path):
    return Path(f"{node.file.parent}{path}")


def write(node, path, text):
    on(node, path).parent.mkdir(exist_ok=True)
    on(node, path).write_text(text)


@pytest.fixture(autouse=True)
def own_trees(monkeypatch):
    """Lead each gateway's paths into its directory, and make each write a step."""
    located = disk._located
    stamp = service_files._stamp
    replace_file = disk.replace_file

    def own(path):
        return str(on(current_node(), path))

    def own_stamp(path):
        return stamp(path if path.startswith(str(current_node().paths.lib)) else own(path))

    def replace_in_a_step(*arguments, **options):
        current_node().world.step()
        replace_file(*arguments, durable=False, **options)

    async def check(config, paths, contents, deleted, earlier):
        current_node().checked_without = deleted
        refused = f"invalid on {paths.node}".encode()
        files = [
            path for service in config.services.values() for path in service.paths_in(contents)
        ]
        return [f"{path} fails its check" for path in files if contents.get(path) == refused]

    os_path = SimpleNamespace(lexists=lambda path: os.path.lexists(own(path)))
    monkeypatch.setattr(disk, "os", SimpleNamespace(**vars(os) | {"path": os_path}))
    monkeypatch.setattr(disk, "_located", lambda path, **how: located(own(path), **how))
    monkeypatch.setattr(disk, "replace_file", replace_in_a_step)
    monkeypatch.setattr(service_files, "_stamp", own_stamp)
    monkeypatch.setattr(service_files, "check_services", check)
    # The tests need not run as root.
    for module in ("cluster_follower", "pipeline"):
        monkeypatch.setattr(f"hafw.revisions.{module}.write_access_problem", lambda *_: "")


def prepared(directory, monkeypatch):
    """Return a cluster in which gw1 has the services' files, and has not applied them."""
    world = World(directory, monkeypatch)
    write(world.gw1, VPN, "ann\nbob\n")
    write(world.gw1, DNS, "printer\n")
    on(world.gw1, VPN).chmod(0o640)
    world.gw1.edit(BOTH)
    return world


@pytest.fixture
def fresh(tmp_path, monkeypatch):
    with closing(prepared(tmp_path, monkeypatch)) as made:
        yield made


@pytest.fixture
def world(fresh):
    change(fresh, fresh.gw1)
    return fresh


def change(world, node, verb="apply", **how):
    result = world.config(node, verb, **how)
    world.run(8)
    return result


def in_force(world, path):
    """Return the one text that both gateways have on their disks and have loaded."""
    texts = set()
    for node in (world.gw1, world.gw2):
        texts.add(on(node, path).read_text())
        texts.add(node.loaded[path].decode())
    (text,) = texts
    return text


def codes(node):
    return [condition.code for condition in node.process.services.conditions()]


def copies(node):
    return {file.read_text() for file in node.paths.replaced_files.rglob("*.[0-9]")}


def last(world):
    return world.gw1.process.manager.gateway.head.last


def test_an_edit_is_reported_applied_from_either_gateway_and_rolled_back(world):
    assert on(world.gw2, VPN).stat().st_mode & 0o777 == 0o640
    assert not change(world, world.gw2).changed
    write(world.gw2, VPN, "ann\n")
    world.run(2)
    assert (codes(world.gw1), codes(world.gw2)) == ([], ["service_file_edited"])
    untouched = on(world.gw1, DNS).stat().st_ctime_ns
    result = change(world, world.gw2)
    assert [entry["path"] for entry in result.changes] == [VPN]
    assert last(world).changed_files() == ["services"]
    assert in_force(world, VPN) == "ann\n"
    assert on(world.gw1, DNS).stat().st_ctime_ns == untouched
    assert not codes(world.gw2)
    assert not result.replaced
    assert not copies(world.gw1)
    change(world, world.gw1, "rollback")
    assert in_force(world, VPN) == "ann\nbob\n"
    change(world, world.gw1, "rollback", number=2)
    assert in_force(world, VPN) == "ann\n"


def test_the_first_apply_shows_and_keeps_what_it_overwrites(fresh):
    write(fresh.gw2, VPN, "eve\n")
    for node in (fresh.gw1, fresh.gw2):
        on(node, VPN).chmod(0o644)  # A private file's lines are not shown.
    plan = change(fresh, fresh.gw1, may_restart=False)
    (replaced,) = plan.replaced
    assert (replaced.node, replaced.path, plan.decided) == ("gw2", VPN, False)
    assert "-eve" in replaced.diff.splitlines()
    change(fresh, fresh.gw1)
    assert in_force(fresh, VPN) == "ann\nbob\n"
    assert copies(fresh.gw2) == {"eve\n"}


def test_an_undone_first_apply_gives_each_gateway_its_own_files_back(fresh):
    write(fresh.gw2, VPN, "eve\n")
    change(fresh, fresh.gw1, confirm_s=10.0)
    assert in_force(fresh, VPN) == "ann\nbob\n"
    fresh.run(15)
    assert on(fresh.gw2, VPN).read_bytes() == fresh.gw2.loaded[VPN] == b"eve\n"
    assert not on(fresh.gw2, DNS).exists()
    assert on(fresh.gw1, VPN).read_text() == "ann\nbob\n"


def test_a_failed_check_changes_nothing_and_a_failed_reload_is_undone(world):
    write(world.gw1, VPN, "invalid on gw2")
    with pytest.raises(RefusedError, match=r"gw2: .* fails its check"):
        change(world, world.gw1)
    assert on(world.gw2, VPN).read_bytes() == world.gw1.loaded[VPN] == b"ann\nbob\n"
    write(world.gw1, VPN, "fatal")
    world.gw2.fatal_content = b"fatal"
    change(world, world.gw1)
    assert last(world).undone
    assert in_force(world, VPN) == "ann\nbob\n"
    assert copies(world.gw1) == {"fatal"}


def test_the_error_of_a_reload_ends_when_the_service_is_repaired(world):
    world.gw2.stop(power=True)
    write(world.gw1, VPN, "ann\n")
    change(world, world.gw1)
    world.gw2.fatal_content = b"ann\n"
    world.later(0, world.gw2.start)
    world.run(10)
    process = world.gw2.process
    assert process.services.outcome(process.manager.gateway.head) == "the reload has failed"
    world.gw2.fatal_content = None
    assert process.services.outcome(process.manager.gateway.head) == ""


def having(world, path):
    return [node.name for node in (world.gw1, world.gw2) if on(node, path).exists()]


@pytest.mark.parametrize("failure", ["", "reload", "reload-stops-the-restart", "later-start"])
def test_a_rolling_restart_is_undone_if_a_changed_service_fails(world, failure):
    slower = f"{BOTH}lease: {{lease_ms: 500}}\n"
    write(world.gw1, VPN, "ann\n")
    world.gw1.edit(slower)
    world.gw2.fatal_content = b"printer\n"  # The revision does not change this service.
    if failure.startswith("reload"):
        world.gw1.fatal_content = b"ann\n"
    world.config(world.gw1, "apply")
    world.run(4)
    if failure == "reload-stops-the-restart":
        world.gw1.roll.error = "gw1 is not ready"
    world.run(6)
    if failure == "later-start":
        assert world.gw1.loaded[VPN] == b"ann\n"
        world.gw1.fatal_content = b"ann\n"
    world.run(35)
    assert bool(last(world).undone) == bool(failure)
    assert world.in_force()[0] == world.gw2.file.read_text() == (BOTH if failure else slower)
    assert in_force(world, VPN) == ("ann\nbob\n" if failure else "ann\n")
    assert not world.gw1.process.manager.gateway.ledger.leads


@pytest.mark.parametrize("number", [None, 0])
def test_a_rollback_of_new_services_gives_each_gateway_its_own_files_back(fresh, number):
    write(fresh.gw2, VPN, "eve\n")
    change(fresh, fresh.gw1)
    if number is not None:
        write(fresh.gw1, DNS, "scanner\n")
        change(fresh, fresh.gw1)
    change(fresh, fresh.gw2, "rollback", number=number)
    assert on(fresh.gw2, VPN).read_text() == "eve\n"
    assert having(fresh, DNS) == ["gw1"]
    change(fresh, fresh.gw2, "rollback")
    assert in_force(fresh, VPN) == "ann\nbob\n"
    fresh.gw1.edit(VPN_ONLY)
    change(fresh, fresh.gw1)
    assert having(fresh, DNS) == ["gw1", "gw2"]


@pytest.mark.parametrize("cause", ["reload", "trial"])
def test_an_undo_removes_a_file_that_was_added_to_a_service(world, cause):
    write(world.gw1, EXTRA, cause)
    world.gw1.edit(WITH_EXTRA)
    world.gw1.fatal_content = b"reload"
    change(world, world.gw1, confirm_s=5.0 if cause == "trial" else 0.0)
    world.run(10)
    assert last(world).undone
    assert having(world, EXTRA) == []
    assert copies(world.gw1) == {cause}
    assert change(world, world.gw2, dry_run=True).changes == []
    (warning,) = change(world, world.gw1, dry_run=True).warnings
    assert f"{EXTRA} does not exist" in warning


@pytest.mark.parametrize("number", [None, 1])
def test_a_rollback_removes_an_added_file_and_another_brings_it_back(world, number):
    write(world.gw1, EXTRA, "scanner")
    world.gw1.edit(WITH_EXTRA)
    change(world, world.gw1)
    change(world, world.gw2, "rollback", number=number)
    assert world.gw1.checked_without == [EXTRA]
    assert having(world, EXTRA) == []
    assert not change(world, world.gw2, "rollback", number=1).changed
    change(world, world.gw1, "rollback")
    assert in_force(world, EXTRA) == "scanner"


@pytest.mark.parametrize("without", [(), ("gw2",)])
def test_a_rollback_leaves_a_file_that_may_be_older_than_its_listing(world, without):
    for node in (world.gw1, world.gw2):
        write(node, EXTRA, "from the package")
    world.gw1.edit(WITH_EXTRA)
    (warning,) = change(world, world.gw1, without=without).warnings
    assert EXTRA in warning
    change(world, world.gw1, "rollback", number=1)
    assert having(world, EXTRA) == ["gw1", "gw2"]


def test_a_rollback_does_not_hide_a_deletion_from_an_absent_gateway(world):
    write(world.gw1, EXTRA, "scanner")
    world.gw1.edit(WITH_EXTRA)
    change(world, world.gw1)
    world.gw2.stop(power=True)
    on(world.gw1, EXTRA).unlink()
    world.gw1.edit(BOTH)
    change(world, world.gw1)
    change(world, world.gw1, "rollback", number=1)
    world.later(0, world.gw2.start)
    world.run(10)
    assert having(world, EXTRA) == []


def test_a_broken_or_edited_service_does_not_affect_other_changes(world):
    world.gw2.fatal_content = b"printer\n"
    write(world.gw2, DNS, "draft\n")
    write(world.gw1, VPN, "ann\n")
    change(world, world.gw1)
    world.gw2.edit(policy=f"{OLD_POLICY}# other\n")
    world.apply_policy(world.gw2)
    assert last(world).changed_files() == ["policy"]
    assert in_force(world, VPN) == "ann\n"
    assert on(world.gw2, DNS).read_text() == "draft\n"
    change(world, world.gw2, "discard")
    assert in_force(world, DNS) == "printer\n"
    assert copies(world.gw2) == {"draft\n"}


def test_an_absent_gateway_has_changes_and_deletions_before_its_daemons_start(world):
    world.gw2.stop(power=True)
    on(world.gw1, DNS).unlink()
    world.gw1.edit(VPN_ONLY)
    change(world, world.gw1)
    write(world.gw1, VPN, "ann\n")
    change(world, world.gw1)
    world.later(0, world.gw2.start)
    for _ in range(200):
        world.run(0.05)
        if world.gw2.has_daemons:
            assert on(world.gw2, VPN).read_text() == "ann\n"
            assert not on(world.gw2, DNS).exists()
            assert world.gw2.loaded.get(VPN) == b"ann\n" or world.gw2.faults
    assert in_force(world, VPN) == "ann\n"
    assert world.gw2.has_daemons
    assert not world.gw2.faults


def test_a_replaced_gateway_fetches_the_files(world):
    world.gw2.stop(power=True)
    write(world.gw1, VPN, "ann\n")
    change(world, world.gw1)
    shutil.rmtree(world.gw2.paths.lib)
    shutil.rmtree(on(world.gw2, VPN).parent)
    world.later(0, world.gw2.start)
    world.run(8)
    assert in_force(world, VPN) == "ann\n"
    assert not codes(world.gw2)


def test_a_gateway_that_cannot_write_is_less_preferred_and_cannot_revert(world, tmp_path):
    on(world.gw2, VPN).unlink()
    on(world.gw2, VPN).symlink_to(tmp_path / "target")
    write(world.gw1, VPN, "ann\n")
    write(world.gw1, DNS, "scanner\n")
    with pytest.raises(RefusedError, match="symbolic link"):
        change(world, world.gw1)
    change(world, world.gw1, without=("gw2",))
    assert not (tmp_path / "target").exists()
    assert in_force(world, DNS) == "scanner\n"
    assert codes(world.gw2) == ["service_failed"]
    assert [fault.soft for fault in world.gw2.faults] == [True]
    with pytest.raises(RefusedError, match="would revert"):
        change(world, world.gw2)
    on(world.gw2, VPN).unlink()
    world.run(8)
    assert in_force(world, VPN) == "ann\n"
    assert not codes(world.gw2)
    assert not world.gw2.faults


@pytest.mark.system
@pytest.mark.parametrize("gateway", ["gw1", "gw2"])
@pytest.mark.parametrize("later", [None, (DNS, "scanner\n"), (VPN, "ann\ndora\n")])
def test_an_old_copy_that_is_saved_over_a_newer_file_is_refused(world, gateway, later):
    node = world.nodes[gateway]
    write(world.gw1, VPN, "ann\n")
    change(world, world.gw1)
    if later:
        write(world.gw1, *later)
        change(world, world.gw1)
    write(node, VPN, "ann\nbob\ncarl\n")
    with pytest.raises(RefusedError, match=f"{VPN} is based on an older revision .*--force"):
        change(world, node)
    assert b"bob" not in node.loaded[VPN]
    (warning,) = change(world, node, force=True).warnings
    assert VPN in warning
    assert in_force(world, VPN) == "ann\nbob\ncarl\n"


def test_second_thoughts_need_no_force(world):
    for text in ("ann\nbob\ncral\n", "ann\nbob\ncarl\n", "ann\nbob\n", "ann\n"):
        write(world.gw1, VPN, text)
        change(world, world.gw1)
    change(world, world.gw1, "rollback")
    write(world.gw2, VPN, "ann\nbob\ndora\nemil\n")
    change(world, world.gw2)
    change(world, world.gw1, "rollback")
    write(world.gw2, VPN, "ann\nbob\ndora\nemil\n")
    change(world, world.gw2)
    assert in_force(world, VPN) == "ann\nbob\ndora\nemil\n"


def test_a_revision_that_adds_a_node_must_not_change_a_service(world):
    links = "{sync0: {device: sync0, address: 203.0.113.10/25}}"
    node = f"  wit2: {{id: 10, role: witness, links: {links}}}\n"
    world.gw1.edit(BOTH.replace("\nnodes:\n", f"\nnodes:\n{node}"))
    assert change(world, world.gw1, dry_run=True).restart
    write(world.gw1, VPN, "fatal")
    with pytest.raises(RefusedError, match=f"adds wit2 and also changes {VPN}"):
        change(world, world.gw1)


# ---- directories -------------------------------------------------------------------------------

DIRECTORY = BOTH.replace(DNS, "/dns/")


def names(node):
    return sorted(file.name for file in on(node, "/dns").iterdir())


@pytest.fixture
def listed(world):
    world.gw1.edit(DIRECTORY)
    assert not change(world, world.gw1).warnings
    return world


def test_files_come_and_go_in_a_directory_from_either_gateway(listed):
    write(listed.gw2, EXTRA, "scanner")
    listed.run(2)
    assert (codes(listed.gw1), codes(listed.gw2)) == ([], ["service_file_edited"])
    result = change(listed, listed.gw2)
    assert [entry["text"] for entry in result.changes] == [f"{EXTRA} is added"]
    assert (result.warnings, result.replaced, codes(listed.gw2)) == ([], [], [])
    assert in_force(listed, EXTRA) == "scanner"
    on(listed.gw1, DNS).unlink()
    listed.run(2)
    assert codes(listed.gw1) == ["service_file_edited"]
    change(listed, listed.gw1)
    assert having(listed, DNS) == []
    assert DNS not in listed.gw2.loaded
    result = change(listed, listed.gw2, "rollback", number=2)
    assert not result.warnings
    assert names(listed.gw1) == names(listed.gw2) == ["hosts"]
    assert not change(listed, listed.gw1).changed


@pytest.mark.parametrize("cause", ["reload", "trial"])
def test_an_undo_removes_a_file_that_was_added_to_a_directory(listed, cause):
    write(listed.gw1, EXTRA, cause)
    write(listed.gw2, EXTRA, "draft")
    listed.gw1.fatal_content = b"reload"
    assert not change(listed, listed.gw1, confirm_s=5.0 if cause == "trial" else 0.0).warnings
    listed.run(10)
    assert last(listed).undone
    assert having(listed, EXTRA) == []
    assert copies(listed.gw1) == {cause}
    assert "draft" in copies(listed.gw2)


@pytest.mark.parametrize("is_away", [False, True])
def test_a_file_that_only_the_other_gateway_has_is_kept_as_a_copy(world, is_away):
    write(world.gw2, EXTRA, "only here\n")
    world.gw1.edit(DIRECTORY)
    if is_away:
        world.gw2.stop(power=True)
        change(world, world.gw1)
        world.later(0, world.gw2.start)
        world.run(15)
    else:
        (replaced,) = change(world, world.gw1).replaced
        assert (replaced.node, replaced.path) == ("gw2", EXTRA)
        assert "-only here" in replaced.diff.splitlines()
    assert having(world, EXTRA) == []
    assert copies(world.gw2) == {"only here\n"}
    write(world.gw1, DNS, "scanner\n")
    change(world, world.gw1)
    change(world, world.gw1, "rollback")
    assert having(world, EXTRA) == []
    change(world, world.gw1, "rollback", number=1)
    assert having(world, EXTRA) == ["gw2"]


def test_a_draft_in_a_directory_outlives_other_changes_until_it_is_discarded(listed):
    write(listed.gw2, EXTRA, "draft")
    write(listed.gw1, VPN, "ann\n")
    change(listed, listed.gw1)
    assert having(listed, EXTRA) == ["gw2"]
    assert EXTRA not in listed.gw2.loaded
    change(listed, listed.gw2, "discard")
    assert (having(listed, EXTRA), copies(listed.gw2), codes(listed.gw2)) == ([], {"draft"}, [])


def test_backups_and_subdirectories_stay_where_they_are(listed):
    for name in (".hosts.swp", "hosts~", "#hosts#", "hosts.dpkg-old", "more/file"):
        write(listed.gw1, f"/dns/{name}", "left alone")
    on(listed.gw1, "/dns/.#hosts").symlink_to("an editor's lock")
    before = names(listed.gw1)
    assert not change(listed, listed.gw1).changed
    assert not codes(listed.gw1)
    write(listed.gw1, DNS, "scanner\n")
    (warning,) = change(listed, listed.gw1).warnings
    assert "subdirectory /dns/more/" in warning
    change(listed, listed.gw2, "rollback")
    assert (names(listed.gw1), names(listed.gw2)) == (before, ["hosts"])


def test_a_link_in_a_directory_is_refused_or_fails_the_service_until_it_is_gone(listed):
    on(listed.gw2, EXTRA).symlink_to("hosts")
    write(listed.gw1, DNS, "scanner\n")
    for node in (listed.gw1, listed.gw2):
        with pytest.raises(RefusedError, match=f"{EXTRA} is a symbolic link"):
            change(listed, node)
    change(listed, listed.gw1, without=("gw2",))
    listed.run(10)
    assert "service_failed" in codes(listed.gw2)
    on(listed.gw2, EXTRA).unlink()
    listed.run(8)
    assert not codes(listed.gw2)
    assert in_force(listed, DNS) == "scanner\n"
    assert not change(listed, listed.gw2).changed


# ---- a variant for each gateway ----------------------------------------------------------------

OSPF = "/ospf/conf"
VARIANTS = f"{BOTH}  ospf: {{node_files: [{OSPF}]}}\n"


def installed(world):
    """Return the text that each gateway has at the real path, and has loaded."""
    texts = [on(node, OSPF).read_text() for node in (world.gw1, world.gw2)]
    assert texts == [node.loaded[OSPF].decode() for node in (world.gw1, world.gw2)]
    return texts


@pytest.fixture
def varied(world):
    for node in (world.gw1, world.gw2):
        write(node, OSPF, f"old {node.name}")
        write(world.gw1, f"{OSPF}.{node.name}", f"id {node.name}")
    world.gw1.edit(VARIANTS)
    assert {file.node for file in change(world, world.gw1).replaced} == {"gw1", "gw2"}
    return world


def reported_files(node):
    return [(found.code, found.fields["file"]) for found in node.process.services.conditions()]


def start(world, node, service):
    """Do what comes before a service's start, and let hafwd notice it."""
    report = node.process.context.run(set_aside, node.paths, [service], wait_s=0)
    world.run(2)
    return report


def tree(node, directory):
    files = on(node, directory).iterdir()
    return {file.name: (file.read_bytes(), file.stat().st_mode) for file in files}


DRAFTS = {
    "edit": lambda node: write(node, DNS, "draft"),
    "deletion": lambda node: on(node, DNS).unlink(),
    "mode": lambda node: on(node, DNS).chmod(0),
    "new file": lambda node: write(node, EXTRA, "draft"),
    "renamed file": lambda node: on(node, DNS).rename(on(node, EXTRA)),
}


@pytest.mark.parametrize("draft", DRAFTS)
def test_a_service_starts_without_its_draft_and_leaves_those_of_others(listed, draft):
    gw2 = listed.gw2
    before = tree(gw2, "/dns")
    write(gw2, VPN, "another draft")
    DRAFTS[draft](gw2)
    drafted = {content.decode() for content, _ in tree(gw2, "/dns").values()}
    assert not start(listed, gw2, "dns").errors
    assert tree(gw2, "/dns") == before
    assert on(gw2, VPN).read_text() == "another draft"
    assert drafted - {"printer\n"} <= copies(gw2)
    assert ("service_edit_set_aside" in codes(gw2)) == (draft != "deletion")


@pytest.mark.parametrize("remedy", ["delete", "apply"])
def test_a_draft_that_was_set_aside_is_reported_until_it_is_dealt_with(varied, remedy):
    write(varied.gw2, OSPF, "draft")
    start(varied, varied.gw2, "ospf")
    assert on(varied.gw2, OSPF).read_text() == "id gw2"
    [(code, copy)] = reported_files(varied.gw2)
    assert (code, Path(copy).read_text()) == ("service_edit_set_aside", "draft")
    if remedy == "delete":
        Path(copy).unlink()
        varied.run(2)
    else:
        write(varied.gw2, f"{OSPF}.gw2", "draft")
        change(varied, varied.gw2)
    assert not codes(varied.gw2)


def test_a_start_writes_nothing_while_a_revision_is_being_written(world):
    write(world.gw2, DNS, "of the new revision")
    with writing_lock(world.gw2.paths):
        assert start(world, world.gw2, "dns").errors
    assert on(world.gw2, DNS).read_text() == "of the new revision"


def test_every_edited_file_of_a_service_is_named(varied):
    for path in (OSPF, f"{OSPF}.gw1", f"{OSPF}.gw2"):
        write(varied.gw2, path, "draft")
    varied.run(2)
    assert reported_files(varied.gw2) == [
        ("node_file_edited", OSPF),
        ("service_file_edited", f"{OSPF}.gw1"),
        ("service_file_edited", f"{OSPF}.gw2"),
    ]


def test_edits_beyond_the_limit_are_counted_and_hide_no_other_service(listed):
    paths = [f"/dns/{number:02}" for number in range(service_files.NAMED_EDITS_MAX + 3)]
    for path in (*paths, VPN):
        write(listed.gw2, path, "draft")
    listed.run(2)
    named = [file for _, file in reported_files(listed.gw2)]
    assert named == [*paths[:-3], "each of 3 more files", VPN]


def test_each_gateway_installs_its_variant_whichever_gateway_edits_it(varied):
    assert installed(varied) == ["id gw1", "id gw2"]
    assert not change(varied, varied.gw2).changed
    write(varied.gw2, f"{OSPF}.gw1", "new gw1")
    varied.run(2)
    assert codes(varied.gw2) == ["service_file_edited"]
    result = change(varied, varied.gw2)
    assert (result.warnings, result.replaced) == ([], [])
    assert installed(varied) == ["new gw1", "id gw2"]
    assert codes(varied.gw1) == codes(varied.gw2) == []
    change(varied, varied.gw1, "rollback")
    assert installed(varied) == ["id gw1", "id gw2"]
    change(varied, varied.gw1, "rollback", number=1)
    assert [on(node, OSPF).read_text() for node in (varied.gw1, varied.gw2)] == [
        "old gw1",
        "old gw2",
    ]


def test_each_gateway_checks_its_own_variant_and_none_may_be_missing(varied):
    write(varied.gw1, f"{OSPF}.gw2", "invalid on gw2")
    with pytest.raises(RefusedError, match=f"gw2: {OSPF} fails its check"):
        change(varied, varied.gw1)
    on(varied.gw1, f"{OSPF}.gw2").unlink()
    with pytest.raises(RefusedError, match=f"{OSPF}.gw2 is missing"):
        change(varied, varied.gw1)
    assert installed(varied) == ["id gw1", "id gw2"]
    write(varied.gw1, f"{OSPF}.gw2", "invalid on gw1")
    assert change(varied, varied.gw1).decided


def test_an_edit_of_the_installed_variant_is_reported_and_not_applied(varied):
    write(varied.gw1, OSPF, "by hand")
    result = change(varied, varied.gw1)
    assert result.warnings == [f"the edit of {OSPF} is not applied: make it in {OSPF}.gw1"]
    assert codes(varied.gw1) == ["node_file_edited"]
    write(varied.gw1, f"{OSPF}.gw1", "by hand")
    result = change(varied, varied.gw1)
    assert (result.warnings, result.replaced, codes(varied.gw1)) == ([], [], [])
    assert installed(varied) == ["by hand", "id gw2"]


@pytest.mark.long
@pytest.mark.parametrize("power", [False, True])
def test_a_kill_at_any_step_of_a_trial_leaves_the_old_files(tmp_path, monkeypatch, power):
    for step in count(1):
        with closing(prepared(tmp_path / str(step), monkeypatch)) as world:
            change(world, world.gw1)
            write(world.gw1, VPN, "ann\n")
            write(world.gw1, DNS, "scanner\n")
            world.kill_at = world.steps + step
            world.power = power
            with suppress(HafwError):
                world.config(world.gw1, "apply", confirm_s=4.0)
            world.run(25)
            for path, old in ((VPN, b"ann\nbob\n"), (DNS, b"printer\n")):
                assert on(world.gw2, path).read_bytes() == old, step
                assert world.gw1.loaded[path] == world.gw2.loaded[path] == old, step
                # If the trial never began here, the edit is still a draft.
                is_draft = on(world.gw1, path).read_bytes() != old
                assert is_draft == ("service_file_edited" in codes(world.gw1)), step
            if not world.killed:
                assert step > 20
                return


# ---- revisions on both sides of a split ---------------------------------------------------------

LOST_POLICY = f"{OLD_POLICY}# lost\n"
WON_POLICY = f"{OLD_POLICY}# won\n"


@pytest.fixture
def split(world, monkeypatch):
    """Return a cluster whose gateways are separated, and may each apply revisions."""
    monkeypatch.setattr("hafw.runtime.peers.GatewayPeers.may_decide_alone", True)
    world.gw1.is_cut = world.gw2.is_cut = True
    return world


def apply_alone(world, node, files, cluster=None, policy=None):
    for path, text in files.items():
        write(node, path, text)
    node.edit(cluster, policy)
    change(world, node, without=("wit",))


def heal(world, seconds=25):
    world.gw1.is_cut = world.gw2.is_cut = False
    world.run(seconds)


def conflicts(world):
    """Return the files that both gateways name in their warning, or None without a warning."""
    found = []
    for node in (world.gw1, world.gw2):
        conditions = node.process.context.run(node.process.manager.conditions)
        warnings = {each.code: each.fields for each in conditions}
        assert ("revision_overruled" in warnings) == ("revision_conflict" in warnings)
        found.append(warnings.get("revision_conflict", {}).get("file"))
    assert found[0] == found[1]
    return found[0]


@pytest.mark.parametrize(("loser", "winner"), [("gw1", "gw2"), ("gw2", "gw1")])
def test_what_only_the_overruled_side_has_changed_is_kept(split, loser, winner):
    apply_alone(split, split.nodes[loser], {VPN: "ann\n"}, policy=LOST_POLICY)
    apply_alone(split, split.nodes[winner], {DNS: "scanner\n"})
    heal(split)
    assert (in_force(split, VPN), in_force(split, DNS)) == ("ann\n", "scanner\n")
    assert split.in_force() == (BOTH, LOST_POLICY)
    assert conflicts(split) is None
    for node in (split.gw1, split.gw2):
        assert node.policy_file.read_text() == LOST_POLICY
        assert not change(split, node, dry_run=True).changed


def test_the_remedy_for_a_stale_checkout_names_the_checkout(listed, tmp_path):
    checkout = tmp_path / "checkout"
    for path in (VPN, DNS):
        copy = checkout / f"services{path}"
        for file in (copy, on(listed.gw1, copy)):  # It is listed at one, and read at the other.
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(in_force(listed, path))
    for file in (listed.gw1.file, listed.gw1.policy_file):
        (checkout / file.name).write_text(file.read_text())
    write(listed.gw2, VPN, "ann\n")
    change(listed, listed.gw2)
    remedy = f"config diff {checkout}/cluster.yaml. .* config show --to {checkout}. "
    with pytest.raises(RefusedError, match=remedy):
        change(listed, listed.gw1, file=str(checkout))


def test_a_stale_copy_cannot_revert_a_merged_revocation(split):
    apply_alone(split, split.gw1, {VPN: "ann\n"})
    apply_alone(split, split.gw2, {}, policy=WON_POLICY)
    heal(split)
    assert split.in_force()[1] == WON_POLICY
    write(split.gw2, VPN, "ann\nbob\n")
    with pytest.raises(RefusedError, match="older revision"):
        change(split, split.gw2)


def test_files_of_one_directory_are_merged(split):
    heal(split, 1)
    for name in ("ann", "bob"):
        write(split.gw1, f"/users/{name}", name)
    split.gw1.edit(f"{BOTH}  users: {{files: [/users/]}}\n")
    change(split, split.gw1)
    split.gw1.is_cut = split.gw2.is_cut = True
    on(split.gw1, "/users/bob").unlink()
    apply_alone(split, split.gw1, {})
    apply_alone(split, split.gw2, {"/users/eve": "eve"})
    heal(split)
    assert (having(split, "/users/bob"), in_force(split, "/users/eve")) == ([], "eve")
    assert conflicts(split) is None
    assert not change(split, split.gw1, dry_run=True).changed


def test_a_file_that_both_sides_have_changed_is_named_until_it_is_acknowledged(split):
    apply_alone(split, split.gw1, {VPN: "ann\n", DNS: "scanner\n"})
    apply_alone(split, split.gw2, {VPN: "ann\nbob\neve\n"})
    heal(split)
    assert (in_force(split, VPN), in_force(split, DNS)) == ("ann\nbob\neve\n", "scanner\n")
    assert conflicts(split) == VPN
    store = PolicyStore(split.gw2.paths)
    [overruled] = store.ledger().overruled
    assert store.on_disk(overruled.original.services)
    change(split, split.gw2, "rollback", number=overruled.original.alias)
    assert (in_force(split, VPN), conflicts(split)) == ("ann\n", VPN)
    change(split, split.gw2, "acknowledge", number=overruled.original.alias)
    assert conflicts(split) is None


@pytest.mark.parametrize("failure", ["check", "reload"])
def test_a_merge_that_fails_is_a_conflict(split, failure):
    text = "invalid on gw2" if failure == "check" else "fatal"
    split.gw2.fatal_content = b"fatal"
    apply_alone(split, split.gw1, {VPN: text})
    apply_alone(split, split.gw2, {DNS: "scanner\n"})
    heal(split, 40)
    assert (in_force(split, VPN), conflicts(split)) == ("ann\nbob\n", VPN)


def test_a_change_of_the_cluster_file_does_not_hold_a_revocation_back(split):
    apply_alone(split, split.gw1, {VPN: "ann\n"}, BOTH.replace(OLD, NEW), NEW_POLICY)
    apply_alone(split, split.gw2, {DNS: "scanner\n"})
    heal(split, 50)
    assert split.in_force() == (BOTH, OLD_POLICY)
    assert (in_force(split, VPN), conflicts(split)) == ("ann\n", "cluster.yaml, the policy")


@pytest.mark.long
def test_a_kill_at_any_step_of_a_merge_keeps_the_revocation(tmp_path, monkeypatch):
    monkeypatch.setattr("hafw.runtime.peers.GatewayPeers.may_decide_alone", True)
    for step in count(1):
        with closing(prepared(tmp_path / str(step), monkeypatch)) as world:
            change(world, world.gw1)
            world.gw1.is_cut = world.gw2.is_cut = True
            apply_alone(world, world.gw1, {VPN: "ann\n"})
            apply_alone(world, world.gw2, {DNS: "scanner\n"})
            world.kill_at = world.steps + step
            world.power = bool(step % 2)
            heal(world, 30)
            assert (in_force(world, VPN), in_force(world, DNS)) == ("ann\n", "scanner\n"), step
            assert conflicts(world) is None, step
            if not world.killed:
                assert step > 10
                return


def wireguard_peer(letter, preshared=""):
    secret = f"PresharedKey = {preshared * 42}A=\n" if preshared else ""
    return f"[Peer]\nPublicKey = {letter * 42}A=\nAllowedIPs = 10.0.8.{ord(letter)}/32\n{secret}"


@pytest.mark.parametrize("revoking", ["", wireguard_peer("b", preshared="y")])
def test_a_rollback_readmits_a_vpn_peer_only_with_consent(world, revoking):
    before = wireguard_peer("a") + wireguard_peer("b", preshared="x")
    after = wireguard_peer("a") + revoking
    for text in (before, after):
        write(world.gw1, VPN, text)
        change(world, world.gw1, force=True)

    plan = change(world, world.gw2, "rollback", may_restart=False)
    (named,) = plan.readmitted
    assert f"{'b' * 42}A= (10.0.8.98/32) in {VPN}" in named
    assert "x" * 42 not in named
    assert any(named in warning for warning in plan.warnings)
    assert not plan.decided
    assert in_force(world, VPN) == after

    change(world, world.gw2, "rollback", may_restart=True)
    assert in_force(world, VPN) == before


def test_a_rollback_that_only_removes_a_vpn_peer_needs_no_consent(world):
    for text in (wireguard_peer("a"), wireguard_peer("a") + wireguard_peer("b")):
        write(world.gw1, VPN, text)
        change(world, world.gw1, force=True)
    assert change(world, world.gw2, "rollback", may_restart=False).decided
    assert in_force(world, VPN) == wireguard_peer("a")
