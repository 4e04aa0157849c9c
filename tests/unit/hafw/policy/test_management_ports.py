"""Test the warning about rules that lead to the BACKUP's management address."""

import pytest

from hafw.revisions.validation import check_file
from tests.support.policy_namespaces import LAB

DEVICES = "devices: {mgmt: {device: eno1}, vpn: {device: wg0, group: main}}\n"
POLICY = """zones: {lan: [lan], wan: [wan], admin: [mgmt], vpn: [vpn]}
rules:
  - {from: admin, to: self, services: ssh, action: accept}
"""


@pytest.mark.parametrize(
    ("keys", "is_exposed"),
    [
        ("to: any", True),
        ("to: admin, tcp: 22", True),
        ("to: any, except_destination: [10.9.0.1, 10.9.0.2]", False),
        ("to: admin, tcp: 443", False),
        ("to: [any, self]", False),
        ("to: lan", False),
    ],
)
def test_a_rule_that_gives_more_rights_on_the_backup_is_reported(tmp_path, keys, is_exposed):
    (tmp_path / "cluster.yaml").write_text((LAB / "cluster.yaml").read_text() + DEVICES)
    (tmp_path / "policy.yaml").write_text(f"{POLICY}  - {{from: vpn, {keys}, action: accept}}\n")
    warnings = check_file(tmp_path / "policy.yaml").warnings
    assert len(warnings) == is_exposed
    assert all("rules.1" in warning and "line 4" in warning for warning in warnings)
