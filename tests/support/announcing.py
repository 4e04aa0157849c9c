"""The routed lab's cluster with the keys that `lab up --routing` adds."""

from pathlib import Path

from ruamel.yaml import YAML

from hafw.config.model import ClusterConfig
from hafw.lab import bgp
from hafw.lab.config_files import routed_lab_files


def announcing_config(kind="bird", gateways=2, *, shards=False):
    text = routed_lab_files(Path(), gateways, shards=shards)[Path("cluster.yaml")]
    document = YAML(typ="safe").load(text)
    bgp.configure(kind, document, ClusterConfig.model_validate(document))
    return ClusterConfig.model_validate(document)


def changed(config, edit):
    """Return a configuration with values set by their dotted paths."""
    settings = config.model_dump(mode="json")
    for path, value in edit.items():
        *parents, key = path.split(".")
        at = settings
        for parent in parents:
            at = at[parent]
        at[key] = value
    return ClusterConfig.model_validate(settings)
