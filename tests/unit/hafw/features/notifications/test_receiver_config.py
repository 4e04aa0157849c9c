"""Test that `notify` is validated, and that its secrets stay in the gateways' file."""

import pytest

from hafw.base.errors import ConfigError
from hafw.config.changes import compare_configs
from hafw.config.load import parse_cluster
from hafw.config.on_role_file import without_commands, write_access_problem
from hafw.config.witness_file import for_witness
from tests.support.node_facts import CONFIG, ROOT

FILE = ROOT / "hafw/lab/cluster.yaml"


def text_with(receiver):
    return f"{FILE.read_text()}\nnotify:\n  chat: {receiver}\n"


@pytest.mark.parametrize(
    "receiver",
    [
        "{}",
        "{command: s3cret, format: slack}",
        "{webhook: 'https://example.org/s3cret', format: irc}",
        "https://example.org/s3cret",
        "{webhook: example.org/s3cret}",
        "{webhook: 'https://example.org/s3cret x'}",
        "{webhook: 'https://[::1/s3cret'}",
        "{webhook: 'https://example.org:99999/s3cret'}",
        "{webhook: 'https://example.org/s3cret', command: s3cret}",
    ],
)
def test_an_invalid_receiver_is_refused_without_quoting_it(receiver):
    with pytest.raises(ConfigError, match=r"notify\.chat") as raised:
        parse_cluster(FILE, text_with(receiver))
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize(
    "receiver", ["{webhook: 'https://example.org/s3cret'}", "{command: s3cret}"]
)
def test_neither_the_witness_nor_a_list_of_changes_gets_the_secret(receiver):
    text = text_with(receiver)
    config = parse_cluster(FILE, text)
    changed = parse_cluster(FILE, text.replace("s3cret", "s3cret2"))
    assert parse_cluster(FILE, for_witness(text)) == without_commands(config) == CONFIG
    assert "s3cret" not in str(compare_configs(CONFIG, config) + compare_configs(config, changed))


def test_only_root_may_be_able_to_change_a_command(tmp_path):
    file = tmp_path / "cluster.yaml"
    file.touch()
    file.chmod(0o666)
    assert write_access_problem(file, parse_cluster(FILE, text_with("{command: logger}")))
