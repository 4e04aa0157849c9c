"""Where a node keeps its files. The roots can be moved by environment for tests only.

====================== ======================================================================
/run/hafw/NODE          hafwd.sock leased.sock syncd.sock raftd.sock, *.pid, *.lock, *.log
/var/lib/hafw/NODE      era, voters, standing, weights, log/, policy/, raft/ (raftd's user)
/etc/hafw/NODE          lease.key sync.key raft.key (mode 0600)
/sys/fs/bpf/hafw/NODE   gate, prog-*, link-*
====================== ======================================================================
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from hafw.errors import RefusedError

_joined = lru_cache(maxsize=256)(Path)
"""To make a path costs more than most of what daemons do with it each second."""


@dataclass(frozen=True, slots=True)
class NodePaths:
    """The folders of one node. RefusedError if `node` cannot be a node's name (and so could lead
    out of these folders)."""

    node: str

    def __post_init__(self) -> None:
        if not re.fullmatch(r"[a-z][a-z0-9-]{0,31}", self.node):
            raise RefusedError(
                f"{self.node!r} cannot be a node's name: a letter, then letters, digits and "
                "dashes, all lower case, at most 32 characters"
            )

    @property
    def run(self) -> Path:
        return _joined(os.environ.get("HAFW_RUN_ROOT", "/run/hafw"), self.node)

    @property
    def lib(self) -> Path:
        return _joined(os.environ.get("HAFW_LIB_ROOT", "/var/lib/hafw"), self.node)

    @property
    def etc(self) -> Path:
        return _joined(os.environ.get("HAFW_ETC_ROOT", "/etc/hafw"), self.node)

    @property
    def bpf(self) -> Path:
        return _joined(os.environ.get("HAFW_BPF_ROOT", "/sys/fs/bpf/hafw"), self.node)

    @property
    def hafwd_socket(self) -> Path:
        """ZeroMQ ipc ROUTER of hafwd (the API)."""
        return _joined(self.run, "hafwd.sock")

    @property
    def leased_socket(self) -> Path:
        """Unix datagram socket of hafw-leased; messages of `hafw.messages`."""
        return _joined(self.run, "leased.sock")

    @property
    def syncd_socket(self) -> Path:
        """Unix datagram socket of hafw-syncd; messages of `hafw.messages`."""
        return _joined(self.run, "syncd.sock")

    @property
    def raftd_socket(self) -> Path:
        """Unix sequential-packet socket of hafw-raftd; messages of `hafw.messages`."""
        return _joined(self.run, "raftd.sock")

    @property
    def raft_folder(self) -> Path:
        """The journal, term, vote and dump of hafw-raftd."""
        return self.lib / "raft"

    @property
    def generations(self) -> Path:
        """The cluster's policies and live lists."""
        return self.lib / "policy"

    @property
    def staged(self) -> Path:
        """Policies on their way into force (`hafw.policy.stored.store`)."""
        return self.run / "policy"

    @property
    def loaded_pack(self) -> Path:
        """The files of the policy in force, as they were when it was loaded."""
        return self.run / "ruleset.pack"

    @property
    def load_begun(self) -> Path:
        """While this exists, the kernel may have another policy than hafwd has recorded."""
        return self.run / "policy.begun"

    @property
    def era(self) -> Path:
        return self.lib / "era"

    @property
    def standing(self) -> Path:
        """What Raft has agreed on last, for the next hafw-leased
        (`cluster.leased.standing_file`)."""
        return self.lib / "standing"

    @property
    def weights(self) -> Path:
        """The same for the next hafwd, if a group is balanced (`hafw.node.status.weights`)."""
        return self.lib / "weights"

    @property
    def voters(self) -> Path:
        """The voter set in force, and the next one (`cluster.leased.voters_file`)."""
        return self.lib / "voters"

    @property
    def lease_key(self) -> Path:
        return self.etc / "lease.key"

    @property
    def sync_key(self) -> Path:
        return self.etc / "sync.key"

    @property
    def raft_key(self) -> Path:
        return self.etc / "raft.key"

    def pid(self, daemon: str) -> Path:
        return _joined(self.run, f"{daemon}.pid")

    def lock(self, daemon: str) -> Path:
        return _joined(self.run, f"{daemon}.lock")
