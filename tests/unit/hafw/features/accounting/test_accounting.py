"""Test accounting without a kernel: files, filters, unusual packets and configuration."""

import json
import struct
from collections import Counter
from contextlib import closing
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hafw.base.errors import ConfigError
from hafw.base.flow import NEVER_MARK, SYNCD_PORT
from hafw.config.accounting import AccountingConfig
from hafw.config.load import load_cluster
from hafw.features.accounting.files import JsonLinesFile
from hafw.features.accounting.flows import FlowReader
from hafw.features.accounting.ipfix import DATAGRAM_BYTES, data_sets
from hafw.features.accounting.packets import read_packet
from hafw.kernel.netlink import attribute
from hafw.lab.config_files import default_config_file
from hafw.policy.compiler.expressions import TableWriter
from hafw.policy.compiler.rule_names import RuleNumbers
from hafw.policy.schema.model import Policy
from sync.conntrack.requests import build_create
from tests.bench.ctbench import bench_flow


def ended(packets=1, port=0, **changes):
    made = bytearray(build_create(replace(bench_flow(0), **changes), pristine=False))
    struct.pack_into("=I", made, 12, port)
    return bytes(made) + (
        b"" if packets is None else attribute(9, attribute(1, packets.to_bytes(8)))
    )


def read(messages, held=(1,), **section):
    config = AccountingConfig(folder="/x", **section)
    return FlowReader(config, "gw1", lambda *_: "r" * 127, Counter()).records(
        messages, held, now_ns=0
    )


@pytest.mark.parametrize(
    ("entry", "on_holder", "elsewhere"),
    [
        ({}, [1], [0]),
        ({"packets": 0}, [1], []),
        ({"packets": None}, [1], []),
        ({"port": 77}, [1], [0]),
        ({"port": SYNCD_PORT}, [0], [0]),
        ({"port": SYNCD_PORT, "status": 8}, [1], [1]),
        ({"mark": NEVER_MARK}, [1], [1]),
        ({"mark": 0, "packets": 0}, [], []),
    ],
)
def test_which_end_of_an_entry_is_that_of_its_flow(entry, on_holder, elsewhere):
    found = [[flow.flows for flow in read([ended(**entry)], held)] for held in ([1], [2])]
    assert found == [on_holder, elsewhere]


def test_layouts_of_one_length_are_told_apart():
    other = ended(None) + attribute(10, attribute(1, (7).to_bytes(8)))
    found = read([ended(5), other, ended(6)])
    assert [(f.packets, f.reply_packets) for f in found] == [(5, None), (None, 7), (6, None)]


@pytest.mark.parametrize(
    ("section", "count"),
    [
        ({"networks": ["::/0", "10.1.0.0/16"]}, 0),
        ({"networks": ["10.1.0.0/16", "10.0.0.0/24"], "protocols": ["TCP"]}, 1),
        ({"networks": ["0.0.0.0/0"], "except_networks": ["198.51.100.10"]}, 0),
        ({"protocols": [17]}, 0),
    ],
)
def test_filters(section, count):
    assert len(read([ended()], **section)) == count


def test_datagrams_need_no_fragments():
    sets = list(data_sets(read([ended()] * 100)))
    assert sum(count for _, count in sets) == 100
    assert max(16 + len(one) for one, _ in sets) <= DATAGRAM_BYTES


def test_files_are_bounded_and_follow_logrotate(tmp_path):
    path = tmp_path / "f"
    with closing(JsonLinesFile(path, "gw1", 4, 3)) as file:
        for number in range(8):
            file.write([number])
        path.rename(tmp_path / "moved")
        path.write_text("{")
        file.close()
        file.write([8])
    found = {one.name: one.read_text().split() for one in tmp_path.iterdir()}
    assert found == {"f.2": ["2", "3"], "f.1": ["4", "5"], "moved": ["6", "7"], "f": ["{", "8"]}


def test_a_link_in_the_place_of_the_file_is_not_followed(tmp_path):
    (path := tmp_path / "f").symlink_to(tmp_path / "other")
    with closing(JsonLinesFile(path, "gw1", 1000, 2)) as file:
        assert file.write([1, 2]) == 2
        path.unlink()
    assert json.loads(path.read_text())["records"] == 2
    assert not (tmp_path / "other").exists()


def logged(packet):
    return read_packet("gw1", 1, {1: b"\0\0", 9: packet}, lambda *_: None, str, now_ns=0)


@given(st.sampled_from([b"\x40", b"\x45", b"\x60" + bytes(6)]), st.binary(max_size=90))
def test_any_packet_gives_a_record(head, rest):
    assert bool(logged(head + rest).src) == (len(head + rest) >= (20 if len(head) == 1 else 40))


@pytest.mark.parametrize(("offset", "found"), [(1, (22, ["syn"])), (8, (None, None))])
def test_ports_behind_extension_headers_of_first_fragments_alone(offset, found):
    packet = logged(struct.pack("!B39x B7x BxH4x HH9xB", 0x60, 44, 6, offset, 1, 22, 2))
    assert (packet.protocol, packet.dport, packet.tcp_flags) == ("tcp", *found)


def cluster(folder, section):
    (folder / "c.yaml").write_text(f"{default_config_file().read_text()}accounting: {section}\n")
    return load_cluster(folder / "c.yaml")


@pytest.mark.parametrize(
    ("section", "words"),
    [
        ("{}", "give `folder`, `ipfix` or both"),
        ("{folder: logs}", "an absolute path"),
        ("{log_groups: [1]}", "add `folder"),
        ("{folder: /x, flows: false}", "needs `log_groups`"),
        ("{folder: /x, protocols: [tpc]}", "one of icmp, tcp"),
        ("{ipfix: [{address: 192.0.2.9}, {address: 192.0.2.9}]}", "twice"),
    ],
)
def test_mistakes_in_the_section(tmp_path, section, words):
    with pytest.raises(ConfigError, match=words):
        cluster(tmp_path, section)


@pytest.mark.parametrize(
    ("more", "rule", "given_mask", "mask", "short"),
    [
        ({}, {}, "null", 0xFFF0, False),
        ({"marks": [{"mark": 300}]}, {}, "null", 0xFE00, False),
        ({"marks": [{"mark": 3}], "uplinks": {"a": {"segment": "wan"}}}, {}, "null", 0xFC, False),
        ({}, {"nft": ["ct mark 1"]}, "null", 0, True),
        ({}, {"nft": ["ct mark 1"]}, "0x30", 0x30, True),
        ({}, {}, "0", 0, False),
    ],
)
def test_rules_get_only_bits_that_the_policy_leaves(tmp_path, more, rule, given_mask, mask, short):
    rules = [{"action": "accept", **rule}] * 63
    policy = Policy.model_validate({"zones": {"lan": ["lan"]}, "rules": rules, **more})
    names = RuleNumbers(policy, cluster(tmp_path, f"{{folder: /x, rule_mask: {given_mask}}}"))
    names.declare(table := TableWriter("t"))
    *numbered, last = table.replaced()[-1]["add"]["set"]["elem"]
    assert (names.mask, "no room" in str(last)) == (mask, short)
    assert len(numbered) == min(63, 2 ** mask.bit_count() - 1)
    assert not any(0 < one["elem"]["val"] & names.uplink_mask < 0x8000 for one in numbered)
