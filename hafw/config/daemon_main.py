"""The common entry point of the daemons that hafwd starts: arguments, config, errors. Shell."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from hafw.base.errors import ConfigError, ConfigProblem, HafwError
from hafw.base.process.quick_start import skip_final_collections
from hafw.config.inherited import inherited_cluster
from hafw.config.model import ClusterConfig
from hafw.config.pydantic_shim import inherits_cluster


def load_cluster(file: Path) -> ClusterConfig:
    """Return the configuration that hafwd passed down, else load `file`. Raises ConfigError."""
    if inherits_cluster():
        return inherited_cluster()
    from hafw.config import load  # Imported late: the YAML parser takes 50 ms.

    return load.load_installed_cluster(file)


def daemon_main(
    program: str, description: str, run: Callable[[ClusterConfig, str, Path], None]
) -> None:
    """Parse ``--node NAME --config FILE``, load the configuration and call `run`.

    `run` gets the configuration, the node's name and the file. A HafwError is printed to stderr
    and exits with status 1.
    """
    # Without a width, argparse imports shutil and with it three compression libraries.
    formatter = partial(argparse.HelpFormatter, width=78)
    parser = argparse.ArgumentParser(program, description=description, formatter_class=formatter)
    parser.add_argument("--node", required=True, help="name of this node in the cluster file")
    parser.add_argument("--config", required=True, type=Path, help="cluster.yaml")
    arguments = parser.parse_args()
    skip_final_collections()
    try:
        config = load_cluster(arguments.config)
        if arguments.node not in config.nodes:
            names = ", ".join(sorted(config.nodes))
            problem = ConfigProblem("nodes", f"no node is named {arguments.node}", hint=names)
            raise ConfigError(str(arguments.config), [problem])
        run(config, arguments.node, arguments.config)
    except HafwError as error:
        for line in str(error).splitlines():
            sys.stderr.write(f"{program}: error: {line}\n")
        sys.exit(1)
