"""Test the formats of address list files, and the check that a list spares the site's networks."""

from ipaddress import ip_address, ip_network

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hafw.base.errors import ConfigError
from hafw.config.load import load_cluster
from hafw.kernel.routes import KernelRoute
from hafw.lists.spans import (
    FOREVER,
    active_spans,
    merged,
    range_of,
    replacement,
    spans_of,
    stamped_update,
)
from hafw.policy.lint.own_networks import cut_off, own_networks, routed_networks
from hafw.policy.lint.warnings import gaps_by_id, lint, policy_warnings
from hafw.policy.reader import load_policy
from hafw.policy.schema.addresses import AddressList, from_ranges, list_of
from hafw.policy.schema.list_files import read_list
from tests.support.paths import ROOT

LAB = load_cluster(ROOT / "hafw/lab/cluster.yaml")
QUICK = settings(max_examples=100, derandomize=True, deadline=None)
ADDRESSES = st.ip_addresses().filter(lambda address: int(address) > 1 and not address.is_loopback)
SMALL_LISTS = st.lists(st.tuples(st.integers(0, 40), st.integers(0, 6)), max_size=6).map(
    lambda pairs: from_ranges({4: [(first, first + more) for first, more in pairs], 6: []})
)


@pytest.mark.parametrize(
    ("text", "entries"),
    [
        ("# IPsum\n198.18.0.1\t9\n198.18.0.3\t1\n", "198.18.0.1 198.18.0.3"),
        (
            "Start\tEnd\tNetmask\tAttacks\n198.18.0.0\t198.18.0.255\t24\t342\tAS, Inc.\tUS\ta@b.c",
            "198.18.0.0/24",
        ),
        ('ip,reason\r\n"198.18.0.1","a, b",2024-01-01 10:11:12\r\n,,\r\n', "198.18.0.1"),
        ("sep=;\nIP address ;Name\n2001:db8::1;x\n;\n", "2001:db8::1"),
        ("; Spamhaus DROP\n198.18.0.0/20 ; SBL256894\n", "198.18.0.0/20"),
        ('{"cidr":"2001:db8::/32","sblid":"#1"}\n{"type":"metadata","size":1}', "2001:db8::/32"),
        ("198.18.0.1 - 198.18.0.6 office", "198.18.0.1-198.18.0.6"),
        ("198.18.0.1 - scanner\n198.18.0.3 | pc", "198.18.0.1 198.18.0.3"),
        ("198.18.0.0,24\n198.18.0.3,24", "198.18.0.0 198.18.0.3"),
        ("ip;reports;prefix\n198.18.0.0;24;32", "198.18.0.0"),
        ("198.18.0.1,2024-01-01,10:11:12,123e4567-e89b-12d3-a456-426614174000", "198.18.0.1"),
        ("198.18.0.1 ; replaces 198.18.0.3\n; 198.18.0.5", "198.18.0.1"),
        ("198.18.0.1 # once\x85198.18.0.3\u2028198.18.0.5\f198.18.0.7", "198.18.0.1"),
        ("\xef\xbb\xbf198.18.0.1\xa0\r\ufeff198.18.0.3\n\x1a", "198.18.0.1 198.18.0.3"),
    ],
)
def test_usual_formats_are_read(text, entries):
    read = read_list(text)
    assert (read.addresses.texts(), read.problems, read.doubts) == (entries.split(), [], [])


@pytest.mark.parametrize(
    "line",
    [
        "198.18.0.0 255.255.255.0",
        "198.18.0.0,198.18.0.255",
        "198.18.0.0\t198.18.0.9\t24\t1",
        "198.18.0.0 /24",
        "198.18.0.0 - 19",
        "198.18.0.0 \u2013 198.18.0.9",
        "198.18.0.0 to 198.18.0.9",
        "0.0.0.0 ads.example",
        "allow 198.18.0.0;",
        '{"asn":64496}',
        '{"cidr":"198.18.0.0/2',
        "<html>",
    ],
)
def test_a_line_that_may_mean_more_than_its_first_column_is_refused(line):
    assert [bad.number for bad in read_list(f"ip\n{line}\n").problems] == [2]


@pytest.mark.parametrize(
    "text",
    [
        "network;prefix\n198.18.0.0;24",
        "address,name,Prefix length\n198.18.0.7,office,24",
        'sep=;\n"net";"CIDR"\n"2001:db8::";"48"',
        "ipv4;ipv6\n;2001:db8::1",
        "host,02:00:5e:10:00:09",
        "198.18.1.1\t32\n198.18.0.64\t26",
        "2001:db8::,48,office",
    ],
)
def test_a_length_or_an_entry_in_a_later_column_is_a_doubt(text):
    assert [bad.number for bad in read_list(text).doubts] == [text.count("\n") + 1]


@QUICK
@given(
    ADDRESSES | st.just("02:00:5e:10:00:09"),
    st.sampled_from([" ", "\t", ",", ";", " | ", ",pc,", ";pc;", '","', ", "]),
    st.sampled_from(["02:00:5e:10:00:0a", "02-00-5E-10-00-0A", "0200.5e10.000a", "2:0:5e:10:0:a"]),
    st.sampled_from(["", ",x", " # note", '"']),
)
def test_a_mac_is_never_dropped_in_silence(first, separator, mac, end):
    read = read_list(f"{first}{separator}{mac}{end}")
    assert read.problems or read.doubts


@pytest.mark.parametrize("filler", ["x", "1.", ":", " ", "; ", "-", "[", "\x1b"])
def test_a_long_bad_line_is_not_repeated_whole(filler):
    (bad,) = read_list(f"x{filler * 200_000}x").problems
    assert len(bad.text + bad.why) < 200
    assert bad.text.isprintable()


@QUICK
@given(
    ADDRESSES,
    ADDRESSES,
    st.lists(st.sampled_from([*" \t,;|\f\x85\xa0", ";x;", ",x,"]), min_size=1),
)
def test_a_second_address_is_never_dropped_in_silence(first, second, separators):
    read = read_list(f"{first}{''.join(separators)}{second}")
    # What follows a word after a semicolon is a comment in prose.
    is_prose = ";" in "".join(separators) and "x" in "".join(separators).rpartition(";")[2]
    assert read.problems or read.doubts or is_prose


@QUICK
@given(
    st.lists(st.tuples(ADDRESSES, st.sampled_from(["{}", '"{}",x', "{}\t3", " {} ; é", "{};1"])))
)
def test_every_first_column_is_read(rows):
    rows.append((ip_address("198.18.0.1"), "{} 9"))  # This number cannot be a prefix length.
    read = read_list("\r\n".join(form.format(address) for address, form in rows))
    assert read.addresses == list_of(ip_network(address) for address, _ in rows)
    assert not read.problems + read.doubts


@QUICK
@given(
    st.lists(st.text(max_size=3) | st.sampled_from([*'{}":,;#-/\n\t', "1.2.3.4", "::", "cidr"]))
)
def test_any_text_is_read_or_reported(pieces):
    read = read_list("".join(pieces))
    assert read_list("\n".join(read.addresses.texts())).addresses == read.addresses


def members(addresses):
    return {number for first, last in addresses.ipv4 for number in range(first, last + 1)}


@QUICK
@given(SMALL_LISTS, SMALL_LISTS)
def test_without_is_the_difference(one, other):
    assert members(one.without(other)) == members(one) - members(other)


@QUICK
@given(SMALL_LISTS, SMALL_LISTS, st.sampled_from([5000, FOREVER]))
def test_a_replacement_leaves_just_the_new_entries(old, new, until):
    stored = spans_of(old.ipv4, 4, (2000, 4000))  # Stored by a clock that is ahead.
    change = replacement(stored, spans_of(new.ipv4, 4, (1000, until)), 1000)
    after = active_spans(merged(stored, stamped_update(stored, change)), 1000)
    assert members(AddressList(tuple(map(range_of, after)))) == members(new)
    assert {span[2][1] for span in after} <= {until}


@pytest.mark.parametrize(
    ("added", "present", "lost"),
    [
        ("10.0.0.0/8 192.0.2.0/24", "", ["segment lan"]),
        ("2001:db8:1::/48", "", ["segment lan"]),
        ("192.0.2.3-192.0.2.99 192.0.2.101-192.0.2.200", "", ["segment lan"]),
        ("192.0.2.101-192.0.2.200", "192.0.2.3-192.0.2.99", ["segment lan"]),
        ("203.0.113.0/25", "", ["link sync0"]),
        ("198.51.100.2", "", ["node gw2"]),
        ("192.0.2.66 198.51.100.64/26", "", []),
        ("198.18.0.1", "192.0.2.0/24", []),
    ],
)
def test_what_a_list_cuts_off(added, present, lost):
    lists = [read_list(text.replace(" ", "\n")).addresses for text in (added, present)]
    assert [one.what for one in cut_off(own_networks(LAB), *lists)] == lost


def test_next_hops_and_private_networks_behind_them_are_own():
    routes = [
        KernelRoute(4, "0.0.0.0/0", ("198.51.100.9",), "dhcp"),
        KernelRoute(4, "10.8.0.0/16", ("wg0",), "2", on_link=True),
        KernelRoute(4, "128.0.0.0/1", ("tun0",), "boot", on_link=True),
        KernelRoute(4, "10.0.0.0/8", (), "boot", "blackhole"),
    ]
    found = [*map(str, routed_networks(routes))]
    assert found == ["next hop (198.51.100.9)", "routed network (10.8.0.0/16)"]


def loaded(directory, content, rule="from: wan, source: feed"):
    (directory / "feed").write_bytes(content)
    (directory / "policy.yaml").write_text(
        "zones: {lan: [lan], wan: [wan]}\naddresses: {feed: {file: feed}}\n"
        f"rules: [{{{rule}, action: drop}}]\n"
    )
    return load_policy(directory / "policy.yaml", LAB)


@pytest.mark.parametrize(
    ("content", "rule", "words"),
    [
        (b"", "source: feed", "feed has no entries"),
        (b"198.18.0.0;198.18.0.9", "source: feed", "feed:1: only a part is read"),
        (b"2001:db8:9::;/48", "source: feed", "feed:1: only a part is read"),
        (b"10.0.0.0/8\n192.0.2.0/24", "source: feed", "covers segment lan (192.0.2.0/24)"),
        (b"2001:db8::/32", "to: lan, destination: feed", "in except_destination"),
        (b"10.0.0.0/8\n192.0.2.0/24", "from: wan, source: feed", None),
        (b"10.0.0.0/8\n192.0.2.0/24", "source: feed, except_source: 192.0.2.0/24", None),
        (b"192.0.2.0/24", "source: feed", None),
    ],
)
def test_warnings_of_a_list_file(tmp_path, content, rule, words):
    warnings = policy_warnings(loaded(tmp_path, content, rule), LAB)
    assert [words in warning for warning in warnings] == ([True] if words else [])


def test_an_apply_refuses_a_doubtful_line_that_a_stored_policy_may_keep(tmp_path):
    def gaps(content):
        return gaps_by_id(lint(loaded(tmp_path, content), LAB), {}).keys()

    known = gaps(b"198.18.0.1,02:00:5e:10:00:0a")
    assert len(known) == 1
    assert gaps(b"198.18.0.9\n198.18.0.1,02:00:5e:10:00:0a") == known
    assert len(gaps(b"198.18.0.1,02:00:5e:10:00:0a\n198.18.0.2;198.18.0.3") - known) == 1


@pytest.mark.parametrize("escape", [r"\x7f", r"\x85", r"\x9b", r"\u2028"])
@pytest.mark.parametrize("key", ['comment: "a{}b"', 'log: {{prefix: "a{}b"}}'])
def test_an_apply_refuses_a_control_character_in_a_text(tmp_path, key, escape):
    policy = loaded(tmp_path, b"198.18.0.1", f"from: wan, source: feed, {key.format(escape)}")
    [gap] = gaps_by_id(lint(policy, LAB), {}).values()
    assert gap.text.isprintable()


@pytest.mark.parametrize("rule", [r'source: "\e[2J"', r'"\e]0;x\a": 1', r'tcp: "\x9b1m"'])
def test_an_error_quotes_no_control_character(tmp_path, rule):
    with pytest.raises(ConfigError) as raised:
        loaded(tmp_path, b"198.18.0.1", rule)
    assert str(raised.value).replace("\n", "").isprintable()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
def test_a_comment_may_have_any_encoding(tmp_path, encoding):
    feed = loaded(tmp_path, "198.18.0.1 # Müller…198.18.0.3\n".encode(encoding)).addresses["feed"]
    assert (ip_address("198.18.0.1") in feed, feed.count) == (True, 1)


def test_private_routes_of_a_group_and_private_targets_of_checks_are_local(tmp_path):
    routes = """    routes:
      - {to: 10.50.0.0/16, device: wg0}
      - {to: "fd00:50::/48", device: wg0}
      - {to: 10.0.0.0/8}
      - {to: 0.0.0.0/0, device: wg0}
"""
    checks = "checks: {far: {ping: {addresses: [100.64.0.1, 9.9.9.9]}}}\n"
    text = (ROOT / "hafw/lab/cluster.yaml").read_text()
    file = tmp_path / "cluster.yaml"
    file.write_text(text.replace("    vips:\n", routes + "    vips:\n") + checks)
    added = set(own_networks(load_cluster(file))) - set(own_networks(LAB))
    assert sorted(map(str, added)) == [
        "check far (100.64.0.1)",
        "routed network (10.50.0.0/16)",
        "routed network (fd00:50::/48)",
    ]
