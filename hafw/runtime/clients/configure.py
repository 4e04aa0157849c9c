"""Give a running hafw-leased another configuration (`cluster.leased.plan`). Shell."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Literal

import msgspec

from hafw.base.durable import write_atomically
from hafw.base.errors import StateError
from hafw.base.ipc.messages import ConfigureReply, ConfigureRequest, decode_leased, encode
from hafw.base.paths import NodePaths
from hafw.config.inherited import encode_cluster
from hafw.config.lease_changes import cluster_digest
from hafw.config.model import ClusterConfig
from hafw.runtime.clients.client import ASK_S, LocalClient, Unavailable, _Question

CONFIGURE_S = 20.0
"""How long hafw-leased may take. It needs milliseconds, unless the kernel's RTNL lock is held."""
REPEAT_S = 0.01


class Configured(msgspec.Struct, frozen=True):
    """The result of `configure_leased`.

    - ``running``: hafw-leased runs the configuration.
    - ``refused``: it keeps the old one, and can take this one only by a restart.
    - ``down``: it is not running.
    - ``failed``: it is not known to run the configuration, and another attempt may succeed.
    """

    outcome: Literal["running", "refused", "down", "failed"]
    reason: str = ""


def configure_leased(
    paths: NodePaths, config: ClusterConfig, timeout_s: float = CONFIGURE_S
) -> Configured:
    """Have a node's hafw-leased run `config`, and wait for the result. This is idempotent.

    Call it before any interface or VIP of the old configuration is removed, and set up those of
    the new one within `cluster.lease.settling.SETTLE_MS`. Calls must not overlap.
    """
    client = _Client(paths)
    try:
        return client.configure(config, time.monotonic() + timeout_s)
    except StateError as error:
        return Configured("failed", str(error))
    finally:
        with suppress(OSError):
            paths.leased_config.unlink()


class _Client(LocalClient):
    """A client that repeats a `ConfigureRequest` until the reply is final."""

    def configure(self, config: ClusterConfig, deadline: float) -> Configured:
        """Return the result of `configure_leased`. Raises StateError if /run is unwritable."""
        digest = cluster_digest(config)
        is_written = False
        reason = "hafw-leased did not take the configuration in time"
        while time.monotonic() < deadline:
            # The first request only asks, so that a full /run does no harm if nothing changes.
            reply = self._request(digest if is_written else "")
            if isinstance(reply, Unavailable):
                if reply.state == "down":
                    return Configured("down", reply.reason)
                reason = reply.reason
            elif reply.running == digest:
                return Configured("running")
            elif not is_written:
                write_atomically(self._paths.leased_config, encode_cluster(config), mode=0o600)
                is_written = True
            elif reply.refusal:
                return Configured("refused", reply.refusal)
            elif reply.error:
                return Configured("failed", reply.error)
            time.sleep(REPEAT_S)
        return Configured("failed", reason)

    def _request(self, digest: str) -> ConfigureReply | Unavailable:
        """Send one `ConfigureRequest`, and return the reply."""
        request = encode(ConfigureRequest(digest))
        socket_path = self._paths.leased_socket
        question = _Question("hafw-leased", socket_path, request, decode_leased, ConfigureReply)
        return self._ask(question, ASK_S)
