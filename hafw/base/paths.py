"""The paths of a node's files. Tests and the witness image move the roots with variables.

====================== ======================================================================
/run/hafw/NODE          hafwd.sock leased.sock syncd.sock raftd.sock, *.pid, *.lock, *.log
/var/lib/hafw/NODE      era, voters, standing, weights, log/, policy/, raft/ (raftd's user)
/etc/hafw/NODE          lease.key sync.key raft.key (mode 0600)
/sys/fs/bpf/hafw/NODE   gate, prog-*, link-*, fast-*
====================== ======================================================================
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from hafw.base.errors import RefusedError

_joined = lru_cache(maxsize=256)(Path)
"""Cached, because building a path costs more than most of what daemons do with it."""


@dataclass(frozen=True, slots=True)
class NodePaths:
    """The directories and files of one node.

    Raises RefusedError if `node` is not a valid name, which could lead out of the directories.
    """

    node: str

    def __post_init__(self) -> None:
        if not re.fullmatch(r"[a-z][a-z0-9-]{0,31}", self.node):
            raise RefusedError(
                f"{self.node!r} cannot be a node's name: a letter, then letters, digits and "
                "dashes, all lower case, at most 32 characters"
            )

    @property
    def run(self) -> Path:
        """The runtime directory, for sockets, locks and pid files."""
        return _joined(os.environ.get("HAFW_RUN_ROOT", "/run/hafw"), self.node)

    @property
    def lib(self) -> Path:
        """The directory of persistent state."""
        return _joined(os.environ.get("HAFW_LIB_ROOT", "/var/lib/hafw"), self.node)

    @property
    def etc(self) -> Path:
        """The directory of the node's keys."""
        return _joined(os.environ.get("HAFW_ETC_ROOT", "/etc/hafw"), self.node)

    @property
    def bpf(self) -> Path:
        """The directory of pinned BPF objects."""
        return _joined(os.environ.get("HAFW_BPF_ROOT", "/sys/fs/bpf/hafw"), self.node)

    @property
    def fast_counts(self) -> Path:
        """The pinned program that reports the fast path's counters (`hafw.kernel.fast_flows`)."""
        return _joined(self.bpf, "fast-counts")

    @property
    def hafwd_socket(self) -> Path:
        """The ZeroMQ ipc socket of hafwd's API."""
        return _joined(self.run, "hafwd.sock")

    @property
    def leased_socket(self) -> Path:
        """The Unix datagram socket of hafw-leased."""
        return _joined(self.run, "leased.sock")

    @property
    def leased_config(self) -> Path:
        """The file in which a new configuration waits for hafw-leased (`cluster.leased.plan`)."""
        return _joined(self.run, "leased.config")

    @property
    def syncd_socket(self) -> Path:
        """The Unix datagram socket of hafw-syncd."""
        return _joined(self.run, "syncd.sock")

    @property
    def raftd_socket(self) -> Path:
        """The Unix SOCK_SEQPACKET socket of hafw-raftd."""
        return _joined(self.run, "raftd.sock")

    @property
    def raft_folder(self) -> Path:
        """The directory of hafw-raftd's journal, vote and dump."""
        return self.lib / "raft"

    @property
    def revisions(self) -> Path:
        """The directory of the cluster's stored policies and live lists."""
        return self.lib / "policy"

    @property
    def replaced_files(self) -> Path:
        """The directory with copies of the services' files that a revision has overwritten."""
        return self.lib / "replaced"

    @property
    def upgrade(self) -> Path:
        """The directory with the plan, the packages and the output of an upgrade."""
        return self.lib / "upgrade"

    @property
    def upgrade_consent(self) -> Path:
        """The file with which the owner of a witness allows upgrades."""
        return self.etc / "allow-upgrades"

    @property
    def staged(self) -> Path:
        """The directory of policies that are staged for loading."""
        return self.run / "policy"

    @property
    def providers(self) -> Path:
        """The directory with the leases and the programs' files of each provider's line."""
        return self.run / "providers"

    @property
    def resolv_conf(self) -> Path:
        """The file with a provider's name servers. Anybody may read it, unlike those in `run`."""
        return Path(f"{self.run.parent}-resolv.conf")

    @property
    def recorder_socket(self) -> Path:
        """The socket of the API's recorder of refused packets."""
        return self.run / "recorder.sock"

    @property
    def line_addresses(self) -> Path:
        """The file with the providers' current addresses, from which a load fills its sets."""
        return self.run / "line-addresses.json"

    @property
    def loaded_pack(self) -> Path:
        """The file that bundles the loaded policy's files, as they were when it was loaded."""
        return self.run / "ruleset.pack"

    @property
    def access(self) -> Path:
        """The file that says who may reach this gateway while it has no policy."""
        return self.lib / "access.json"

    @property
    def torn_down(self) -> Path:
        """A marker file that exists from a teardown until hafwd starts. `run` may not exist."""
        return Path(f"{self.run.parent}-{self.node}-torn-down")

    @property
    def inspection_socket(self) -> Path:
        """The socket to which an inspection engine writes its log of dropped packets."""
        return self.run / "inspection.sock"

    @property
    def synproxy_used(self) -> Path:
        """A marker file that exists if a policy with `synproxy` has been loaded since the boot."""
        return self.run / "policy.synproxy"

    @property
    def load_begun(self) -> Path:
        """A marker file. While it exists, the kernel's policy may differ from hafwd's record."""
        return self.run / "policy.begun"

    @property
    def era(self) -> Path:
        """The file that holds this node's era (`cluster.leased.era_file`)."""
        return self.lib / "era"

    @property
    def longest_lease(self) -> Path:
        """The file with the longest lease that may still run (`cluster.leased.longest_file`)."""
        return self.lib / "longest-lease"

    @property
    def lease_tuning(self) -> Path:
        """The file with the lease that this node wants (`cluster.leased.tuning_file`)."""
        return self.lib / "lease-tuning"

    @property
    def standing(self) -> Path:
        """The file with Raft's last candidate ranking (`cluster.leased.placement_file`)."""
        return self.lib / "standing"

    @property
    def weights(self) -> Path:
        """The file with Raft's last weights of balanced groups, for the next start of hafwd."""
        return self.lib / "weights"

    @property
    def peers_alike(self) -> Path:
        """The file that says when each peer last had this node's settings, since the boot."""
        return self.run / "peers-alike"

    @property
    def voters(self) -> Path:
        """The file with the current and the pending voter set (`cluster.leased.voters_file`)."""
        return self.lib / "voters"

    @property
    def lease_key(self) -> Path:
        """The file with the key that signs heartbeats."""
        return self.etc / "lease.key"

    @property
    def sync_key(self) -> Path:
        """The file with the keys that encrypt replication."""
        return self.etc / "sync.key"

    @property
    def raft_key(self) -> Path:
        """The file with the key that encrypts Raft's messages."""
        return self.etc / "raft.key"

    def pid(self, daemon: str) -> Path:
        """Return the path of a daemon's pid file."""
        return _joined(self.run, f"{daemon}.pid")

    def lock(self, daemon: str) -> Path:
        """Return the path of a daemon's lock file."""
        return _joined(self.run, f"{daemon}.lock")
