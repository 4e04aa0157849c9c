"""Pass the validated configuration from hafwd to the daemons that it starts.

A daemon gets it on standard input, and the environment says so. It then needs neither a YAML
parser nor pydantic, which take a third of its start-up time. It also uses exactly the
configuration of its hafwd, even if the file has changed since. A daemon that is started by hand
reads the file. The lab's checkers get commands on standard input, so they use another descriptor.

The encoding is JSON, where an object with the key ``=`` is an instance of the class named there.
"""

from __future__ import annotations

import ipaddress
import json
import os
from collections.abc import Iterator
from typing import Any

from hafw.config.fields import Model
from hafw.config.model import ClusterConfig
from hafw.config.pydantic_shim import inherited_fd

_KIND = "="


def inherited_cluster() -> ClusterConfig:
    """Return the configuration that the parent passed down. The shared offset is not moved."""
    fd = inherited_fd()
    assert fd is not None, "this process was started without a cluster configuration"
    return decode_cluster(os.pread(fd, os.fstat(fd).st_size, 0))


def decode_cluster(encoded: bytes) -> ClusterConfig:
    """Decode the result of `encode_cluster`, which must come from a trusted process."""
    config: ClusterConfig = json.loads(encoded, object_hook=_decode)
    return config


def cluster_memfd(config: ClusterConfig) -> int:
    """Return a memfd with the configuration, for children to inherit. The caller closes it."""
    fd = os.memfd_create("cluster")
    os.write(fd, encode_cluster(config))
    return fd


def encode_cluster(config: ClusterConfig) -> bytes:
    """Encode the configuration as JSON for a child process."""
    return json.dumps(config, default=_encode).encode()


def encode_part(part: object) -> bytes:
    """Encode any part of a configuration for comparison, whatever the order of its keys."""
    return json.dumps(part, default=_encode, sort_keys=True).encode()


def _encode(value: Any) -> dict[str, Any]:
    """Convert a model or an IP address to a JSON object that names its class."""
    kind = type(value).__name__
    if hasattr(ipaddress, kind):
        return {_KIND: kind, "text": str(value)}
    return {_KIND: kind, **vars(value)}


def _decode(found: dict[str, Any]) -> Any:
    """Rebuild a model or an IP address from a JSON object that names its class."""
    kind = found.pop(_KIND, None)
    if kind is None:
        return found
    if "text" in found:
        return getattr(ipaddress, kind)(found["text"])
    for model in _models(Model):
        if model.__name__ == kind:
            return model(**found)
    raise ValueError(f"this release has no model {kind}")


def _models(base: type[Model]) -> Iterator[type]:
    """Yield all subclasses of `base` that belong to cluster.yaml's schema."""
    for model in base.__subclasses__():
        if model.__module__.startswith("hafw.config."):
            yield model
            yield from _models(model)
