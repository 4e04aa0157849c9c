"""Give one node another configuration, as `hafwctl config apply --local` does after its checks."""

from hafw.ledger.revisions import running_policy, store_local_revision
from hafw.policy.reader import pack


def store_locally(paths, cluster_file, policy_file=None, *, is_live=True):
    """Leave the files for the node's next hafwd. Without `policy_file`, the policy stays."""
    policy = pack(policy_file) if policy_file else running_policy(paths)
    store_local_revision(paths, cluster_file.read_text(), policy, is_live=is_live)
