"""Read a site directory as a backup, so that a restore can build the site from it. Shell."""

from __future__ import annotations

from pathlib import Path

from hafw.config.load import parse_new_cluster, read_cluster_text
from hafw.features.services.bundle import ServiceBundle
from hafw.policy.reader import pack
from hafw.policy.sources import unpack
from hafw.revisions.site_directory import SiteDirectory
from hafw.tools.setup.backup_file import VERSION, Backup, encode_backup
from hafw.tools.setup.node_files import CLUSTER


def backup_of_site(directory: Path) -> bytes:
    """Return a backup that has only a directory's files. Raises ConfigError or StateError.

    It names no node and no time, so an interrupted restore finds the same content again.
    """
    file = directory / CLUSTER
    cluster = read_cluster_text(file)
    config = parse_new_cluster(file, cluster)
    (_, policy), *named = unpack(pack(directory / config.policy)).items()
    site = SiteDirectory(file, config, [name for name, _ in named])
    site.require_usable(None, is_whole=True)
    bundle = site.read_bundle(ServiceBundle())
    backup = Backup(
        hafw_backup=VERSION,
        release="",
        created="",
        node="",
        cluster=cluster,
        policy=policy,
        named=dict(named),
        services=dict(bundle.files),
    )
    return encode_backup(backup)
