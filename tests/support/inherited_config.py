"""Daemons as hafwd starts them: with the cluster that was read already, which saves half of it."""

import os
import subprocess
from contextlib import closing

from hafw.config.inherited import cluster_memfd
from hafw.config.load import load_cluster
from hafw.config.pydantic_shim import INHERIT_ON_STDIN


def start_given(argv, config, environment=os.environ, **popen):
    """`config`: the file, which the command names too."""
    cluster = cluster_memfd(load_cluster(config))
    with closing(os.fdopen(cluster)):
        return subprocess.Popen(argv, env=environment | INHERIT_ON_STDIN, stdin=cluster, **popen)
