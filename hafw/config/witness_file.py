"""The cluster.yaml that a witness gets. Pure."""

from __future__ import annotations

import io
import json

from ruamel.yaml import YAML

from hafw.config.document import parse_installed
from hafw.config.load import read_cluster
from hafw.config.on_role_file import has_commands


def for_witness(text: str) -> str:
    """Return cluster.yaml without comments, and without the sections that may have commands.

    The file is regenerated from its values, so that no comment or anchor keeps a secret.
    """
    value = json.loads(json.dumps(parse_installed("cluster.yaml", text).value))
    if has_commands(read_cluster(text)):  # Otherwise the nodes compare all values.
        value.pop("checks", None)
        value.pop("notify", None)
        value.pop("services", None)
        for group in value["groups"].values():
            group.pop("on_role", None)
    writer = YAML(typ="safe", pure=True)
    written = io.StringIO()
    writer.representer.sort_base_mapping_type_on_output = False
    writer.dump(value, written)
    comment = "The gateways' file without comments and commands."
    return f"# {comment}\n{written.getvalue()}"
