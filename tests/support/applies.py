"""Judge a policy as an apply does on a cluster that has no policy yet."""

from hafw.policy.lint.gap import Gap
from hafw.policy.lint.warnings import lint
from hafw.policy.testing.run import run_tests


def assert_applies(document, policy, cluster):
    found = lint(policy, cluster, asks_kernel=True)
    assert [gap.text for gap in found if isinstance(gap, Gap)] == []
    assert not [warning for warning in found if "report this bug" in warning]
    if policy.rules:  # Otherwise it is an example of tests alone.
        run_tests(document, policy, cluster)
