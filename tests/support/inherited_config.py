"""Start daemons as hafwd does, with the configuration already parsed, which halves start-up
time.
"""

import os
import subprocess
from contextlib import closing

from hafw.config.inherited import cluster_memfd
from hafw.config.load import load_cluster
from hafw.config.pydantic_shim import INHERIT_ON_STDIN


def start_given(argv, config, environment=os.environ, **popen):
    """Start a daemon and pass it the parsed `config`, which must be the file that `argv` names."""
    cluster = cluster_memfd(load_cluster(config))
    with closing(os.fdopen(cluster)):
        return subprocess.Popen(argv, env=environment | INHERIT_ON_STDIN, stdin=cluster, **popen)
