"""Test that the password's service does not keep a witness from taking a revision."""

from hafw.config.model import ClusterConfig
from hafw.config.on_role_file import has_commands, without_commands
from tests.support.checks import with_providers


def test_a_witness_reads_back_what_it_is_sent():
    config = with_providers(services={"dns": {"unit": "dnsmasq"}})
    assert has_commands(config)
    sent = without_commands(config)
    read = ClusterConfig.model_validate(sent.model_dump(mode="json", by_alias=True))
    assert read == sent
    assert not has_commands(read)
