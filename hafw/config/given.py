"""A cluster that was read and checked already, given by hafwd to the daemons that it starts.

They get it on their standard input, and the environment says so. Such a daemon needs neither a
YAML reader nor pydantic, which are a third of its start, and it works by the same reading as its
hafwd, whatever somebody has made of the file since. A daemon started by hand reads the file. A
lab's judges, who hear their orders there, get it on another descriptor.

JSON: an object with the key ``=`` is an instance of the class named there.
"""

from __future__ import annotations

import ipaddress
import json
import os
from collections.abc import Iterator
from typing import Any

from hafw.config.fields import Model
from hafw.config.model import ClusterConfig
from hafw.config.modelling import given_fd

_KIND = "="


def given_cluster() -> ClusterConfig:
    """Of a process that `is_given`. The file stays as it is: several share it."""
    fd = given_fd()
    assert fd is not None, "nobody gave this process a cluster"
    made: ClusterConfig = json.loads(os.pread(fd, os.fstat(fd).st_size, 0), object_hook=_decode)
    return made


def cluster_file(config: ClusterConfig) -> int:
    """A descriptor for any number of children; the caller closes it."""
    fd = os.memfd_create("cluster")
    os.write(fd, encode_cluster(config))
    return fd


def encode_cluster(config: ClusterConfig) -> bytes:
    return json.dumps(config, default=_encode).encode()


def _encode(value: Any) -> dict[str, Any]:
    kind = type(value).__name__
    if hasattr(ipaddress, kind):
        return {_KIND: kind, "text": str(value)}
    return {_KIND: kind, **vars(value)}


def _decode(found: dict[str, Any]) -> Any:
    kind = found.pop(_KIND, None)
    if kind is None:
        return found
    if "text" in found:
        return getattr(ipaddress, kind)(found["text"])
    return next(model for model in _models(Model) if model.__name__ == kind)(**found)


def _models(base: type[Model]) -> Iterator[type]:
    """Those of cluster.yaml, in whichever module their section is."""
    for model in base.__subclasses__():
        if model.__module__.startswith("hafw.config."):
            yield model
            yield from _models(model)
