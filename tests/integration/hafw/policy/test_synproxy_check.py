"""Test the check for kernels whose `synproxy` drops IPv6."""

import pytest

from hafw.base.errors import RefusedError
from hafw.base.paths import NodePaths
from hafw.config.load import load_cluster
from hafw.kernel.nft.synproxy_probe import answers_syn, drops_ipv6
from hafw.policy.loader import admission
from hafw.policy.reader import pack
from tests.support.paths import ROOT

pytestmark = pytest.mark.integration
CLUSTER = load_cluster(ROOT / "hafw/lab/cluster.yaml")
POLICY = """
zones: {lan: [lan], wan: [wan]}
rules: [{from: wan, to: lan, tcp: 80, action: accept, synproxy: true%s}]
"""


def test_a_syn_that_fails_the_kernels_checksum_gets_no_answer():
    assert not answers_syn(with_checksum=False)
    assert answers_syn(with_checksum=True) != drops_ipv6()


def test_an_affected_kernel_refuses_only_a_new_rule_for_ipv6(tmp_path, monkeypatch):
    file = tmp_path / "policy.yaml"
    running = b""
    monkeypatch.setattr(admission, "running_policy", lambda _: running)

    def admit(more, *, is_affected):
        monkeypatch.setattr(admission, "drops_ipv6", lambda: is_affected)
        file.write_text(POLICY % more)
        admission.admit_file(NodePaths("admission"), CLUSTER, file)

    admit("", is_affected=False)
    admit(", destination: 192.0.2.10", is_affected=True)
    with pytest.raises(RefusedError, match="a311a8981727"):
        admit("", is_affected=True)
    running = pack(file)
    admit("", is_affected=True)
