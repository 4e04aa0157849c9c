"""Test that a policy loads on a minimal system that has no /etc/protocols."""

import re
import subprocess
import sys

import pytest

from hafw.kernel.nft.libnftables import PROTOCOL_NUMBERS, with_protocol_numbers
from hafw.policy.schema.fields import IP_PROTOCOLS
from tests.support.kernel_helpers import HAS_SIP
from tests.support.paths import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.quick]
GOLDEN = ROOT / "tests/unit/hafw/policy/golden/policy_everything.jsonl"
LOAD = """
import json, sys
from hafw.kernel.nft.dump import read_tables
from hafw.kernel.nft.tables import OWN_TABLES
from hafw.kernel.nft.libnftables import Nftables
Nftables().json_cmd({"nftables": [json.loads(line) for line in sys.stdin]})
print(read_tables(OWN_TABLES).digest())
"""


def loaded(preparation):
    """Return the digest of the rules in the kernel of a machine that is prepared in this way."""
    script = f'{preparation}; exec "$0" -c "$1"'
    command = ["unshare", "--mount", "--net", "sh", "-ec", script, sys.executable, LOAD]
    commands = GOLDEN.read_bytes()
    if not HAS_SIP:
        commands = re.sub(rb'"sip"(?=, "protocol": "udp")', b'"tftp"', commands)
        commands = commands.replace(b'"type": "sip"', b'"type": "ftp"')
    return subprocess.check_output(command, input=commands)


def test_the_kernel_gets_the_same_rules():
    assert loaded("mount --bind /dev/null /etc/protocols") == loaded("true")


def test_every_protocol_that_a_policy_can_name_has_its_number():
    assert IP_PROTOCOLS.items() <= PROTOCOL_NUMBERS.items()


def test_a_named_set_of_protocols_is_converted_and_an_interface_is_not():
    sets = [{"set": {"type": kind, "elem": ["gre"]}} for kind in ("inet_proto", "ifname")]
    assert [one["set"]["elem"] for one in with_protocol_numbers(sets)] == [[47], ["gre"]]
