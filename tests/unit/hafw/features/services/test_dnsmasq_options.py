"""Test how hafw reads dnsmasq's options, and which of them it refuses."""

import random

import pytest

from hafw.features.services.dnsmasq_file import DnsmasqFiles, parse_options, redirected
from hafw.features.services.dnsmasq_rules import dnsmasq_objections
from hafw.features.services.file_view import FileView
from tests.support.config_edits import edited
from tests.support.dnsmasq_files import HARMFUL, RANGE, VIPS, WORKING, objections, use_directory

RANGE6 = "dhcp-range=2001:db8:1::1000,2001:db8:1::1fff"
CARD6 = f"{VIPS}\nlisten-address=2001:db8:1::1,2001:db8:1::2"
SERVER6 = "dhcp-option=option6:dns-server,[2001:db8:1::fe]"
ACCEPTED = WORKING | {
    "empty": "",
    "DHCPv6": f"{CARD6}\n{RANGE6}\n{SERVER6}",
    "constructed": f"{CARD6}\ndhcp-range=::1000,::1fff,constructor:lan0\n{SERVER6}",
    "DHCP only": f"port=0\ninterface=lan0\n{RANGE}\ndhcp-option=3,192.0.2.254",
    "a proxy for PXE": "port=0\ninterface=lan0\ndhcp-range=192.0.2.0,proxy",
    "behind a relay": f"{VIPS}\ndhcp-range=10.9.0.9,10.9.0.99,255.255.255.0",
    "a tag that is set": f"{VIPS}\ndhcp-range=lan0,192.0.2.9,192.0.2.19\ndhcp-option=lan0,42",
    "each gateway's clock": f"{VIPS}\n{RANGE}\ndhcp-option=42,192.0.2.1,192.0.2.2",
}
REFUSED = HARMFUL | {
    "enable-ra": (f"{CARD6}\n{RANGE6}\n{SERVER6}\nenable-ra", 5, "run radvd"),
    "slaac": (f"{VIPS}\ndhcp-range=::,constructor:hv*,ra-stateless", 2, "run radvd"),
    "DHCPv6 at the VIP": (f"{VIPS}\n{RANGE6}", 2, "listen-address=2001:db8:1::1,2001:db8:1::2`"),
    "DHCPv6 without DNS": (f"{CARD6}\n{RANGE6}", 3, SERVER6),
    "a VIP's network": (f"{CARD6}\ndhcp-range=::100,::200,constructor:hv*", 3, "constructor:lan0"),
    "only DNS": ("interface=lan0", 1, "would answer no DNS"),
    "DNS nowhere": ("\ninterface=eth7", 2, "no VIP would answer"),
    "IPv6 VIP": (f"listen-address=192.0.2.254\n{SERVER6}", 2, "2001:db8:1::fe would answer no"),
    "a route": (f"{VIPS}\ndhcp-option=121,10.0.0.0/8,192.0.2.1", 2, "the VIP 192.0.2.254"),
    "a relay": (f"{VIPS}\ndhcp-relay=192.0.2.1,10.0.0.9", 2, "the VIP 192.0.2.254"),
    "a reservation": ("dhcp-host=02:00:00:00:00:09,192.0.2.2,nas", 1, "the address of gw2"),
    "an option's tag": (f"{VIPS}\n{RANGE}\ndhcp-option=lan0,6,192.0.2.53", 3, "`set:lan0`"),
    "an old network": (f"{VIPS}\ndhcp-range=192.168.1.100,192.168.1.199,12h", 2, "no segment's"),
    "a lease file": ("dhcp-leasefile=/no/such/leases", 1, "does not exist"),
    "a script": ("conf-script=/bin/list", 1, "`conf-file`"),
}


@pytest.fixture
def main(tmp_path, monkeypatch):
    return use_directory(monkeypatch, tmp_path)


@pytest.mark.parametrize("name", ACCEPTED)
def test_a_file_that_serves_hosts_is_accepted(main, name):
    assert objections(main, ACCEPTED[name]) == []


@pytest.mark.parametrize("name", REFUSED)
def test_a_harmful_file_is_refused_with_its_line_and_a_remedy(main, name):
    text, line, words = REFUSED[name]
    first = objections(main, text)[0]
    assert first.startswith(f"{main}, line {line}: ")
    assert words in first


def test_a_resolver_on_all_gateways_may_use_their_own_addresses(main):
    assert objections(main, "interface=lan0", run_on="all") == []


def test_an_objection_names_the_unlisted_file_that_has_the_line(main, tmp_path):
    included = tmp_path / "included"
    included.write_text("\ninterface=lan0\ndhcp-lease-max=9")
    (tmp_path / "options").write_text("# routers\n3,192.0.2.1")
    (tmp_path / "directory/a").write_text(
        f"conf-file={included}\nconf-file={tmp_path}/directory/a"
    )
    (tmp_path / "directory/a.dpkg-old").write_text("conf-script=/bin/ignored")
    found = objections(main, f"{RANGE}\ndhcp-optsfile={tmp_path}/options")
    places = [text.partition(": ")[0] for text in found]
    assert places == [f"{included}, line 2", f"{tmp_path}/options, line 2", f"{included}, line 3"]


@pytest.mark.parametrize(
    ("defaults", "words"),
    [
        ('DNSMASQ_INTERFACE="lo lan0"', "defaults_file, line 1: the hosts on lan"),
        ("\nexport DNSMASQ_OPTS='-k -i lan0' # old", "defaults_file, line 2: the hosts on lan"),
        ("DNSMASQ_OPTS=--conf-file=/dev/null", "reads none of the listed files"),
        ("DHCP_LEASE=/leases", "would not find dhcp-leasefile"),
    ],
)
def test_debians_defaults_count(main, tmp_path, defaults, words):
    (tmp_path / "defaults_file").write_text(defaults)
    (found,) = objections(main, f"{VIPS}\n{RANGE}")
    assert words in found


def test_the_files_that_dnsmasq_reads_are_found(main, tmp_path):
    more = tmp_path / "more"
    more.mkdir()
    for name in ("a.conf", "b.txt", ".c.conf", "d.conf~", "#e#"):
        (more / name).write_text("")
    main.write_text(
        f'no-hosts\nconf-dir={more}/,*.conf\nhostsdir={more}\naddn-hosts="/a, b" # c\n'
        "resolv-file=/run/hafw-resolv.conf\nread-ethers"
    )
    paths = {path.removeprefix(f"{tmp_path}/") for path in DnsmasqFiles(FileView()).paths()}
    expected = {"defaults_file", "main_file", "more/a.conf", "more/b.txt", "/a, b", "/etc/ethers"}
    assert paths == expected


def test_no_file_breaks_the_parser_or_gets_into_a_message(main):
    config = edited({"services.dns": {"unit": "dnsmasq", "files": [str(main)]}})
    texts = [*ACCEPTED.values(), *(text for text, _, _ in REFUSED.values())]
    lines = [line.encode() for text in texts for line in text.split("\n")]
    lines += [f"conf-file={main}".encode(), f"conf-dir={main.parent},*file".encode()]
    insertions = [*map(str.encode, ',"\\#=*:[%\0\r\n '), b"\xff", b"hunter2", b"::", b"9" * 5000]
    rng = random.Random(83)
    refused = 0
    for _ in range(100):
        content = b"\n".join(rng.choices(lines, k=6))
        for _ in range(rng.randrange(6)):
            at = rng.randrange(len(content))
            content = content[:at] + rng.choice(insertions) + content[at + rng.randrange(3) :]
        for path in (str(main), str(main.parent / "defaults_file")):
            if path != str(main):
                content = b"DNSMASQ_OPTS='--" + content.replace(b"\n", b" --") + b"'"
            view = FileView({str(main): b"", path: content})
            found = dnsmasq_objections(config, "gw1", config.services["dns"], view)
            assert all(text.isprintable() and "hunter2" not in text for text in found)
            refused += bool(found)
            names = [(each.name, each.line) for each in parse_options(content, "")]
            copy = redirected(content, "/root")
            assert [(each.name, each.line) for each in parse_options(copy, "")] == names
    assert 30 < refused < 180
