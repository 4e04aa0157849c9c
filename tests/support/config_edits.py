"""Variants of the lab's cluster.yaml, for tests of changes from one to another."""

from copy import deepcopy

from hafw.config.load import load_cluster
from hafw.config.model import ClusterConfig
from hafw.lab.config_files import default_config_file

BASE = load_cluster(default_config_file()).model_dump(mode="json")
SECOND = {"index": 2, "vrid": 2, "order": ["gw2", "gw1"], "vips": {"lan": ["192.0.2.253"]}}
DMZ = {
    "nodes.gw1.segments.dmz": {"device": "dmz0", "addresses": ["10.7.0.1/24"]},
    "nodes.gw2.segments.dmz": {"device": "dmz0", "addresses": ["10.7.0.2/24"]},
    "groups.main.vips.dmz": ["10.7.0.254"],
}


def edited(*edits, base=BASE):
    """Return the lab's configuration with values set by their dotted paths. None removes one."""
    settings = deepcopy(base)
    for path, value in (item for edit in edits for item in edit.items()):
        *parents, key = path.split(".")
        at = settings
        for parent in parents:
            at = at.setdefault(parent, {})
        if value is None:
            del at[key]
        else:
            at[key] = deepcopy(value)
    return ClusterConfig.model_validate(settings)
