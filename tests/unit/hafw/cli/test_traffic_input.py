"""Test that `hafwctl conntrack` and `hafwctl trace` validate input before querying a daemon."""

import pytest
from click.testing import CliRunner

from hafw.base.flow import FlowKey, Tuple
from hafw.cli.main import cli
from sync.snapshots.messages import ASK_BYTES_MAX, TableKeys, encode_snapshot
from sync.snapshots.table_client import KEYS_PER_ASK


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("conntrack -D -y", "name a filter"),
        ("conntrack -D -s 192.0.2.1 -s 192.0.2.2", "can be given only once"),
        ("conntrack -D -s 192.0.2.1 -f ipv6", "of one family"),
        ("conntrack -D --all --src=", "IPv4 or IPv6"),
        ("conntrack -D --all --mark 1/", "is not a mark"),
        ("conntrack -D --all --mark 0x100000000", "is not a mark"),
        ("conntrack -D --all --dport 90-80", "the lower port"),
        ("conntrack -L -u ASSURED,ODD", "is not among"),
        ("conntrack -L -D", "extra argument"),
        ("trace 192.0.2.1 192.0.2.2:80", "name a protocol"),
        ("trace tcp 2001:db8::1 2001:db8::2:80", "[ADDRESS]:PORT"),
        ("trace esp 192.0.2.1 192.0.2.2:80", "has no ports"),
        ("trace ping 192.0.2.1 192.0.2.2 --iif lan", "no option --iif"),
        ("trace ping 192.0.2.1 192.0.2.2 --mac 1:2", "is not a MAC"),
    ],
)
def test_it_says_what_is_wrong(words, said):
    done = CliRunner().invoke(cli, words.split())
    assert (done.exit_code, said in done.stderr) == (2, True), done.stderr


def test_the_longest_question_fits_a_sealed_frame():
    key = FlowKey(65535, Tuple(10, 255, bytes(16), bytes(16), 65535, 65535))
    assert len(encode_snapshot(TableKeys([key] * KEYS_PER_ASK))) + 64 <= ASK_BYTES_MAX
