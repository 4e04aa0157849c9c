"""Compare, edit and write the files of a revision.

`hafwctl config` imports this module late, because an apply needs neither parser.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from difflib import unified_diff
from glob import glob
from pathlib import Path
from typing import Any, NamedTuple

import click

from hafw.base.errors import ConfigError, HafwError, RefusedError, StateError
from hafw.base.ipc.untrusted import file_line
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.cli.config.connections import finish_revision, preview, print_preview
from hafw.cli.config.meaning import compare_meaning, print_meaning
from hafw.cli.config.revision import (
    ask_about_config,
    change_revision,
    file_options,
    is_policy_file,
    print_changes,
)
from hafw.cli.policy.common import local_gateway, warn
from hafw.cli.scope import Scope, require_root, running_gateway
from hafw.cli.show.outcome import (
    changing,
    confirm,
    give_result,
    outcome,
    print_document,
)
from hafw.config.changes import compare_configs
from hafw.config.load import parse_cluster, parse_new_cluster, read_cluster_text
from hafw.config.model import ClusterConfig
from hafw.config.on_role_file import has_commands
from hafw.features.services.bundle import ServiceBundle, diff_lines, file_changes
from hafw.features.services.disk import stored_bundle
from hafw.features.services.installer import FileInstaller
from hafw.ledger.cluster_text import stored_head, stored_text
from hafw.ledger.decisions import Revision, content_hash
from hafw.ledger.files import CLUSTER, PolicyStore
from hafw.ledger.revisions import (
    bundle_name,
    read_revision,
    running_revision,
)
from hafw.policy.hosts.in_force import hosts_in_force
from hafw.policy.reader import pack
from hafw.policy.sources import is_pattern, unpack
from hafw.revisions.edits import base_note
from hafw.revisions.policy_files import MAIN, PolicyFiles, by_name, write_file
from hafw.revisions.site_directory import SiteDirectory
from hafw.runtime.clients.api import ConfigRequest

NOTIFY_S = 5.0
"""How long `show --to` waits for a hafwd that may be hanging."""


class RevisionFiles(NamedTuple):
    """The texts of one revision, or of an edit. `policy` has the policy itself under `MAIN`."""

    cluster: str
    config: ClusterConfig
    policy: dict[str, str]
    services: ServiceBundle = ServiceBundle()

    def site(self, cluster_file: Path) -> SiteDirectory:
        """Return the directory in which the files are, or are to be."""
        return SiteDirectory(cluster_file, self.config, self.policy.keys() - {MAIN})

    def by_path(self) -> dict[str, str]:
        """Return the policy's texts by their paths, relative to cluster.yaml."""
        main = Path(self.config.policy)
        return {
            str(main.parent / name if name else main): text
            for name, text in self.policy.items()
            if not is_pattern(name)
        }


def print_diff(scope: Scope, sides: tuple[str, ...], *, exit_code: bool, private: bool) -> None:
    """Print the differences between two paths or revisions."""
    both = (None, *(sides or [str(scope.config_file)]))[-2:]
    old, new = (_read_side(scope, side) for side in both)
    if _is_path(both[0]) and _is_path(both[1]):
        old = _with_site_files(scope, old, Path(str(both[0])))
        new = _with_site_files(scope, new, Path(str(both[1])))
    else:
        old = _with_services(scope, old, both[0])
        new = _with_services(scope, new, both[1])
    new_name = sides[-1] if sides else scope.config_file.parent
    text = _differences(old, new, f"({both[0] or 'in force'})", f"({new_name})", private=private)
    changes = [change._asdict() for change in compare_configs(old.config, new.config)]
    files = file_changes(old.services.files, new.services.files, with_dropped=True)
    changes += [change._asdict() for change in files]
    give_result(*text.splitlines(), *([""] if changes else []))
    print_changes(changes)
    give_result(differs=bool(text), changes=changes, diff=text)
    if old.policy != new.policy:
        print_meaning(compare_meaning((old.policy, old.config), (new.policy, new.config)))
    if text and both[0] is None:
        side = str(both[1])
        wanted = {"number": int(side)} if side.isdecimal() else file_options(scope, Path(side))
        print_preview(preview(scope, **wanted))
    local_text = _local_differences(scope, new, f"({new_name})") if both[0] is None else ""
    if local_text:
        warn("this gateway does not run the agreed revision. An apply also changes this here:")
        click.echo(local_text, err=True, nl=False)
    if not (text or local_text):
        click.echo("No difference.", err=True)
    if text and exit_code:
        print_document(indent=2)
        click.get_current_context().exit(1)


def _local_differences(scope: Scope, new: RevisionFiles, new_name: str) -> str:
    """Return a diff from the gateway's local configuration to `new`, or "" if it has none."""
    paths = own_gateway(scope)
    running = running_revision(paths)
    agreed = read_revision(paths)
    if not running.policy or (running.text, running.policy) == (agreed.text, agreed.policy):
        return ""
    config = parse_cluster(Path("cluster.yaml"), running.text)
    local = RevisionFiles(running.text, config, by_name(unpack(running.policy)), new.services)
    return _differences(local, new, "(local)", new_name)


def revision_summary(store: PolicyStore, revision: Revision) -> list[str]:
    """Return the first settings that a revision changed, or none if its files cannot be read."""
    from hafw.node.web.revision_diff import RevisionTexts, summarize_revision

    def read(cluster: str, policy: str) -> RevisionTexts:
        """Read one side. An unchanged cluster.yaml is not needed."""
        text = stored_text(store, cluster) if revision.cluster_back else ""
        return RevisionTexts(text, unpack(store.pack(policy) or b""))

    files = []
    if revision.services != revision.services_back:
        with suppress(StateError):
            before = stored_bundle(store, revision.services_back).files
            after = stored_bundle(store, revision.services).files
            files = [change.text for change in file_changes(before, after)]
    with suppress(ConfigError):
        old = read(revision.cluster_back, revision.back or revision.pack)
        new = read(revision.cluster, revision.pack)
        if bool(old.cluster) == bool(new.cluster):
            return summarize_revision(old, new) + files
    return files


def edit_and_apply(scope: Scope, *, yes: bool, **how: Any) -> None:
    """Let the operator edit a copy of the agreed revision, and apply the copy."""
    paths = own_gateway(scope)
    old, number = _read_revision(paths, None)
    directory = Path(tempfile.mkdtemp(prefix="edit-", dir=paths.run))
    copy = directory / scope.config_file.name
    is_kept = False
    try:
        targets = _targets(scope, directory, old)
        _write(scope, directory, targets, old, number)
        try:
            _run_editor(copy, directory / old.config.policy)
        finally:
            is_kept = _any_differs(targets)  # An editor may fail after it has saved.
        is_kept = True
        new = _read_files(copy)
        if text := _differences(old, new, "(in force)", "(edited)"):
            click.echo(text, err=True)
            print_changes(c._asdict() for c in compare_configs(old.config, new.config) if not yes)
            if not how["keep"]:
                rows = preview(scope, file=str(copy))
                print_preview(rows, on_trial=bool(how["confirm_s"]))
            confirm("Apply?", yes=yes)
            known = old.by_path()
            texts = {name: text for name, text in new.by_path().items() if known.get(name) != text}
            texts[copy.name] = new.cluster
            result = change_revision(
                scope, "apply", yes=True, accepts_risks=yes, texts=texts, base=number, **how
            )
            is_kept = not result.decided and result.changed
            finish_revision(scope, result, flush=False)
        else:
            is_kept = False
            click.echo("No difference.", err=True)
    finally:
        if is_kept:
            click.echo(
                f"The edit is kept. To apply it: hafwctl config apply {directory}", err=True
            )
        else:
            shutil.rmtree(directory, ignore_errors=True)


def show_revision(
    scope: Scope, revision: int | None, directory: Path | None, *, private: bool
) -> None:
    """Print a revision's cluster.yaml, or write all its files into a directory."""
    paths = own_gateway(scope)
    files, number = _read_revision(paths, revision)
    give_result(revision=number)
    if not directory:
        give_result(*files.cluster.splitlines(), cluster=files.cluster, policy=files.by_path())
        return
    targets = _targets(scope, directory, files)
    site = files.site(directory / scope.config_file.name)
    is_own = site.root == scope.config_file.parent.resolve()
    edited = _edited_service_files(paths, files.config) if is_own and revision is None else []
    bundle = ServiceBundle() if is_own else _stored_services(paths, revision)
    exported = {} if is_own else site.exported(bundle, private=private)
    written = [*map(str, targets), *edited]
    written += [str(file) for file, content in exported.items() if content is not None]
    give_result(files=written)
    with changing(lambda: bool(edited) or _any_differs(targets) or _any_differs(exported)):
        # Fetching an older revision counts as a deliberate edit of the one in force.
        base = (files, number) if revision is None else _read_revision(paths, None)
        _write(scope, directory, targets, *base)
        site.write(exported)
        if edited:
            _discard_service_edits(paths, edited)
    give_result(*written)
    _warn_of_leftovers((directory / files.config.policy).parent, files.policy)
    if exported:
        for file in site.leftovers(bundle):
            warn(f"{file} is not part of the revision, but an apply of the directory reads it")
    if not is_own and any(receiver.webhook for receiver in files.config.notify.values()):
        warn(f"{site.cluster_file} has the URL of a webhook, which may be a secret")
    with suppress(RefusedError, StateError):  # A running hafwd notes that its file is current.
        ask_about_config(paths, ConfigRequest("show"), NOTIFY_S)


def _warn_of_leftovers(directory: Path, texts: dict[str, str]) -> None:
    """Warn of other files beside a written revision that its next apply would include."""
    for pattern in filter(is_pattern, texts):
        for name in sorted(set(glob(pattern, root_dir=directory)) - set(texts)):
            warn(f"{directory / name} is not part of the revision, but {pattern} includes it")


def own_gateway(scope: Scope) -> NodePaths:
    """Return the paths of the local gateway, even if its hafwd is not running."""
    require_root()
    try:
        return running_gateway(scope)
    except StateError:
        return local_gateway(scope)


def _read_side(scope: Scope, side: str | None) -> RevisionFiles:
    """Return the files at a path, of a revision's number, or for None those in force."""
    if side is None or side.isdecimal():
        if side and int(side) > 1 << 32:
            raise RefusedError(f"there is no revision {side}: hafwctl config history")
        return _read_revision(own_gateway(scope), None if side is None else int(side))[0]
    path = Path(side)
    if is_policy_file(scope, path):
        policy = by_name(unpack(pack(path, hosts=_kept_hosts(scope))))
        return _read_revision(own_gateway(scope), None)[0]._replace(policy=policy)
    return _read_files(_cluster_file(scope, path), _kept_hosts(scope))


def _kept_hosts(scope: Scope) -> str:
    """Return the hosts.yaml that stays if a path has none, or "" away from a gateway."""
    try:
        return hosts_in_force(local_gateway(scope)) if scope.nodes else ""
    except (HafwError, OSError):
        return ""


def _edited_service_files(paths: NodePaths, config: ClusterConfig) -> list[str]:
    """Return the edited files that hafwd can restore or remove."""
    store = PolicyStore(paths)
    installer = FileInstaller(paths, store)
    known = ServiceBundle()
    with suppress(StateError):  # hafwd reports a damaged bundle.
        known = stored_bundle(store, installer.record.bundle)
    watched = sorted(installer.watched(config))
    return installer.edited(p for p in watched if p in installer.record.files or known.covers(p))


def _discard_service_edits(paths: NodePaths, edited: list[str]) -> None:
    """Have hafwd restore the services' files. Raises HafwError."""
    if running_pid(paths, "hafwd") is None:
        raise StateError(
            f"cluster.yaml and the policy are written, but only hafwd restores {', '.join(edited)}"
            ": start hafwd, and run this command again"
        )
    ask_about_config(paths, ConfigRequest("discard"))


def _stored_services(paths: NodePaths, number: int | None) -> ServiceBundle:
    """Return the services' files of a revision, by default of the agreed one."""
    return stored_bundle(PolicyStore(paths), bundle_name(paths, number))


def _is_path(side: str | None) -> bool:
    """Return True if one side of a comparison is a path, and no revision."""
    return side is not None and not side.isdecimal()


def _with_services(scope: Scope, files: RevisionFiles, side: str | None) -> RevisionFiles:
    """Add the services' files of a revision, or for a path those that an apply would read."""
    paths = own_gateway(scope)
    number = int(side) if side and side.isdecimal() else None
    bundle = _stored_services(paths, number)
    if _is_path(side) and not is_policy_file(scope, Path(str(side))):
        bundle = files.site(_cluster_file(scope, Path(str(side)))).read_bundle(bundle)
    return files._replace(services=bundle)


def _with_site_files(scope: Scope, files: RevisionFiles, path: Path) -> RevisionFiles:
    """Add the services' files that a site directory has itself. This needs no gateway."""
    site = files.site(_cluster_file(scope, path))
    if is_policy_file(scope, path) or not site.has_services():
        return files
    return files._replace(services=site.read_bundle(ServiceBundle(), needs_secrets=False))


def _cluster_file(scope: Scope, path: Path) -> Path:
    """Return the cluster.yaml for which a file or a directory stands."""
    return path / scope.config_file.name if path.is_dir() else path


def _read_files(file: Path, hosts: str = "") -> RevisionFiles:
    """Read a cluster.yaml with its policy. Raises ConfigError."""
    text = read_cluster_text(file)
    parsed = parse_new_cluster(file, text)
    return RevisionFiles(
        text, parsed, by_name(unpack(pack(file.parent / parsed.policy, hosts=hosts)))
    )


def _read_revision(paths: NodePaths, number: int | None) -> tuple[RevisionFiles, int]:
    """Return the files and the number of a revision, by default of the agreed one."""
    try:
        stored = read_revision(paths, number)
    except StateError:
        with suppress(RefusedError):  # A running hafwd fetches missing files from its peers.
            ask_about_config(paths, ConfigRequest("show", number=number))
        stored = read_revision(paths, number)
    parsed = parse_cluster(Path("cluster.yaml"), stored.text)
    return RevisionFiles(stored.text, parsed, by_name(unpack(stored.policy))), stored.number


def _differences(
    old: RevisionFiles, new: RevisionFiles, old_name: str, new_name: str, *, private: bool = False
) -> str:
    """Return a unified diff of all files, without characters that would control a terminal."""
    before, after = ({"cluster.yaml": files.cluster, **files.by_path()} for files in (old, new))
    services = diff_lines(
        old.services.files,
        new.services.files,
        old_name,
        new_name,
        with_dropped=True,
        with_private=private,
    )
    text = "".join(
        f"{file_line(line)}\n"
        for name in after | before
        for line in unified_diff(
            before.get(name, "").splitlines(), after.get(name, "").splitlines(),
            name, name, old_name, new_name, lineterm="",
        )
    )  # fmt: skip
    return text + "".join(f"{line}\n" for line in services)


def _policy_files(scope: Scope, files: RevisionFiles) -> PolicyFiles:
    """Return the object that knows the bases of the local gateway's policy files."""
    configured = scope.config_file.parent / files.config.policy
    return PolicyFiles(own_gateway(scope), scope.config_file, configured)


def _targets(scope: Scope, directory: Path, files: RevisionFiles) -> dict[Path, str]:
    """Return the text for each file of a revision in a directory. Raises RefusedError."""
    known = _policy_files(scope, files)
    main = directory / files.config.policy
    cluster_file = directory / scope.config_file.name
    targets = {}
    for name, text in files.by_path().items():
        file = directory / name
        if not file.resolve().is_relative_to(directory.resolve()):
            if file == main:
                raise RefusedError(f"the policy {name} is not below the directory of cluster.yaml")
            warn(f"the policy names {name}, which is outside of {directory} and is not written")
            continue
        why = "is the cluster's configuration" if file == cluster_file else ""
        if why := why or ("" if file == main else known.why_protected(file, files.policy)):
            raise RefusedError(f"{file} {why} (nothing was written): use another directory")
        targets[file] = text
    return targets | {cluster_file: files.cluster}


def _any_differs(targets: Mapping[Path, str | bytes | None]) -> bool:
    """Return True if any of these files has another content. None stands for no file."""
    for file, content in targets.items():
        wanted = content.encode() if isinstance(content, str) else content
        if wanted != (file.read_bytes() if file.is_file() else None):
            return True
    return False


def _write(
    scope: Scope, directory: Path, targets: dict[Path, str], base: RevisionFiles, number: int
) -> None:
    """Write files into a directory, and note that edits of them are based on a revision."""
    paths = own_gateway(scope)
    cluster_file = directory / scope.config_file.name
    if cluster_file.resolve() != scope.config_file.resolve():
        targets = targets | {base_note(cluster_file): f"{number}\n{base.cluster}"}
    try:
        if cluster_file.exists() and has_commands(
            parse_new_cluster(cluster_file, targets[cluster_file])
        ):
            cluster_file.chmod(cluster_file.stat().st_mode & 0o660)
        for file, text in targets.items():
            # A new file gets the owner and mode of the stored text, so only root can read it.
            write_file(file, text, PolicyStore(paths).path(CLUSTER))
    except OSError as error:
        raise StateError(f"cannot write {error.filename}: {error.strerror}") from None
    head = stored_head(paths)
    agreed = content_hash(read_revision(paths).policy)
    _policy_files(scope, base).record_fetched(directory / base.config.policy, head, agreed)


def _run_editor(*files: Path) -> None:
    """Let the operator edit files. Raises RefusedError if the editor fails."""
    editor = os.environ.get("VISUAL") or os.environ.get("EDITOR") or "vi"
    output = 2 if outcome().json else None  # With --json, stdout is for the document alone.
    try:
        code = subprocess.run(
            [*shlex.split(editor), *files], stdout=output, check=False
        ).returncode
    except (OSError, ValueError) as error:
        raise RefusedError(f"cannot run the editor {editor}: {error}") from None
    if code:
        raise RefusedError(f"the editor has ended with status {code} (nothing was changed)")
