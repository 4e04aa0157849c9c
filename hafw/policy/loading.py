"""A policy's way into the kernel: read, checked, compiled, tried apart, loaded, compared. Shell;
`hafw.policy.worker` is the process around it.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime
from importlib.util import find_spec
from pathlib import Path

from msgspec import UNSET

from hafw.config.document import Document, locate, read_document
from hafw.config.model import ClusterConfig
from hafw.errors import ConfigError, HafwError, KernelError, StateError
from hafw.instance import claim_instance
from hafw.kernel.netns import empty_namespace, entered
from hafw.kernel.nft_batch import make_batch, send_batch
from hafw.kernel.nft_dump import TableContents
from hafw.kernel.nft_queue import write_queues
from hafw.kernel.nftables import Nftables, NftError
from hafw.paths import NodePaths
from hafw.policy.apply import HASHED, PolicyResult, Ruleset, write_batch, write_ruleset
from hafw.policy.checks.warned import policy_warnings
from hafw.policy.compile import compile_policy, document_hash, document_rules, policy_hash
from hafw.policy.culprit import find_culprit
from hafw.policy.file.model import Policy
from hafw.policy.load import validate_policy
from hafw.policy.loaded import expected_counts, kernel_contents, loaded_marker
from hafw.policy.tables.names import FORMER_TABLES, KEPT_TABLES, POLICY_TABLE, REPLACED_TABLES
from hafw.policy.tables.wishes import least_packets, orders, queues


def load(cluster: ClusterConfig, paths: NodePaths, file: Path, *, only_try: bool) -> PolicyResult:
    """Raises HafwError; then nothing has changed (but see `_Load.verify`)."""
    made = _Load(cluster, paths.node, file)
    if made.policy.asked and find_spec("netfilterqueue") is None:
        raise StateError("`ask` needs NetfilterQueue: pip install -r requirements-classifier.txt")
    wanted = made.try_apart()
    if not only_try:
        batch = make_batch(
            wanted, replaced=REPLACED_TABLES, kept=KEPT_TABLES, removed=FORMER_TABLES
        )
        with claim_instance(paths, "policy"):
            again = made.put(batch, wanted)
            _record(paths, made, made.verify(), batch if again else b"")
    return PolicyResult(
        ok=True,
        hash=policy_hash(made.policy),
        ruleset=document_hash(made.document),
        rules=document_rules(made.document),
        file=str(file),
        warnings=tuple(policy_warnings(made.policy, cluster)),
        least_packets=least_packets(made.policy, cluster) or UNSET,
        classifiers=orders(made.policy, cluster) or UNSET,
    )


class _Load:
    """One policy on its way into the kernel."""

    def __init__(self, cluster: ClusterConfig, node: str, file: Path) -> None:
        self.cluster = cluster
        self.node = node
        self.file = file
        self.source: Document = read_document(file)
        self.policy: Policy = validate_policy(self.source, cluster)
        self.document = compile_policy(self.policy, cluster, node)

    def try_apart(self) -> TableContents:
        """What the kernel has of it in an empty network namespace. Raises ConfigError that names
        the part of the policy that nft refuses, or NftError if it is none."""
        with empty_namespace() as apart:
            # Made inside, a context loads inside; device names it still looks up out here.
            with entered(apart):
                nft = Nftables()
            with nft:
                try:
                    nft.json_cmd(self.document)
                except NftError as error:
                    raise self._blamed(nft, error) from None
            with entered(apart):
                write_queues(POLICY_TABLE, queues(self.policy))
                return kernel_contents()

    def _blamed(self, nft: Nftables, error: NftError) -> HafwError:
        path = find_culprit(self.policy, lambda part: self._refused(nft, part))
        if path is None:
            return error
        parts = tuple(int(p) if p.isdigit() else p for p in path.split("."))
        message = f"nft refuses this: {error.message}"
        return ConfigError(str(self.file), [locate(self.source, parts, message, None)])

    def _refused(self, nft: Nftables, policy: Policy) -> bool:
        try:
            nft.json_cmd(compile_policy(policy, self.cluster, self.node), dry_run=True)
        except NftError:
            return True
        return False

    def put(self, batch: bytes, wanted: TableContents) -> bool:
        """Into the kernel. Whether the batch did it: a kernel that does not take back what another
        namespace has of it is given the document by libnftables. Raises NftError: then nothing
        has changed."""
        with suppress(KernelError):
            send_batch(batch)
            if kernel_contents().digest() == wanted.digest():
                return True
        with Nftables() as nft:
            nft.json_cmd(self.document)
        write_queues(POLICY_TABLE, queues(self.policy))
        return False

    def verify(self) -> str:
        """The kernel hash. Raises StateError if the kernel does not have what was sent: somebody
        else changed our tables at the same moment."""
        wanted, found = expected_counts(self.document), kernel_contents()
        if loaded_marker() != document_hash(self.document) or wanted != found.counts:
            raise StateError(f"the kernel has {found.counts} after the load, not {wanted}")
        return found.digest()


def _record(paths: NodePaths, load: _Load, kernel: str, batch: bytes) -> None:
    ruleset = Ruleset(
        file=str(load.file),
        hash=policy_hash(load.policy),
        ruleset=document_hash(load.document),
        kernel=kernel,
        rules=document_rules(load.document),
        loaded_at=datetime.now(UTC).isoformat(timespec="seconds"),
        hashed=HASHED,
    )
    with suppress(StateError):  # A full /run: what is loaded is in force all the same.
        write_ruleset(paths, ruleset)
        write_batch(paths, ruleset.ruleset, batch)
