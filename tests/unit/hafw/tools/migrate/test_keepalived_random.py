"""Test `hafwctl import` with randomly generated keepalived pairs and with damaged files."""

from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address, ip_interface
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from ruamel.yaml import YAML

from hafw.base.errors import ConfigError, RefusedError
from hafw.config.document import parse_document, validate
from hafw.config.model import ClusterConfig
from hafw.tools.migrate.keepalived.importer import import_files
from hafw.tools.migrate.keepalived.local_host import LocalHost
from tests.fuzz.mutation import fuzz
from tests.support.keepalived_pair import PAIR, SCRIPTED

NOWHERE = LocalHost("elsewhere")
TEXT = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0\r\n"), max_size=30)


@dataclass(frozen=True)
class Net:
    """A segment or link of a generated pair: its device, VIPs and each node's own address."""

    device: str
    vips: tuple[str, ...]
    own: tuple[str, str]
    vrid: int
    name: str


@dataclass(frozen=True)
class Style:
    """The formatting style of a generated configuration file."""

    indent: str
    end: str
    brace: str
    comment: str
    is_short: bool


STYLES = st.builds(
    Style,
    indent=st.sampled_from(["", "  ", "\t"]),
    end=st.sampled_from(["\n", "\r\n", "  \n", "\n\n"]),
    brace=st.sampled_from([" {", "{", "\n{"]),
    comment=TEXT,
    is_short=st.booleans(),
)


@st.composite
def nets(draw):
    count = draw(st.integers(1, 6))
    devices = draw(
        st.lists(
            st.from_regex(r"[a-z]{2,5}[0-9]{1,2}(\.[0-9]{1,4})?", fullmatch=True),
            min_size=count + 1, max_size=count + 1, unique=True,
        )
    )  # fmt: skip
    found = []
    for number in range(count):
        six = draw(st.booleans())
        hosts = draw(st.lists(st.integers(3, 250), min_size=1, max_size=6, unique=True))
        vips = [f"10.{number}.7.{host}/24" for host in hosts]
        vips += [f"2001:db8:{number}::{host:x}/64" for host in hosts] if six else []
        own = (f"10.{number}.7.1", f"10.{number}.7.2")
        name = draw(TEXT)
        vrid = draw(st.integers(1, 255))
        found.append(Net(devices[number], tuple(vips), own, vrid, f"{number}{name}"))
    return found, devices[-1]


def quoted(text):
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def block(style, words, lines):
    inner = style.end.join(style.indent + line for line in lines)
    return f"{words}{style.brace}{style.end}{inner}{style.end}}}{style.end}"


def keepalived(style, found, node, is_grouped):
    text = f"# {style.comment}{style.end}"
    for net in found:
        four = [vip for vip in net.vips if ":" not in vip]
        six = [vip for vip in net.vips if ":" in vip]
        lines = [
            f"interface {net.device} ! {style.comment}",
            f"virtual_router_id\t{net.vrid}",
            f"priority {150 - 50 * node}",
            f"unicast_src_ip {net.own[node]}",
            block(style, "unicast_peer", [net.own[1 - node]]),
        ]
        if style.is_short:
            lines += [f"virtual_ipaddress {{ {vip} }}" for vip in four]
        else:
            lines.append(block(style, "virtual_ipaddress", four))
        if six:
            lines.append(block(style, "virtual_ipaddress_excluded", six))
        text += block(style, f"vrrp_instance {quoted(net.name)}", lines)
    if is_grouped:
        names = [quoted(net.name) for net in found]
        text += block(style, "vrrp_sync_group all", [block(style, "group", names)])
    return text


def conntrackd(style, device):
    lines = [
        "IPv4_address 10.99.0.1",
        "IPv4_Destination_Address 10.99.0.2",
        f"Interface {device} # {style.comment}",
    ]
    return block(style, "Sync", [block(style, "UDP", lines)])


@pytest.mark.system
@settings(max_examples=60)
@given(drawn=nets(), style=STYLES, is_grouped=st.booleans())
def test_a_drawn_pair_becomes_the_same_cluster(tmp_path_factory, drawn, style, is_grouped):
    found, link = drawn
    folder = tmp_path_factory.mktemp("pair")
    files = {
        "gw2.conf": keepalived(style, found, 1, is_grouped),
        "sync.conf": conntrackd(style, link),
        "gw1.conf": keepalived(style, found, 0, is_grouped),
    }
    for name, text in files.items():
        (folder / name).write_bytes(text.encode())
    made = import_files([folder / name for name in files], NOWHERE)
    cluster = validate(parse_document("x", made.text), ClusterConfig)

    assert list(cluster.nodes) == ["gw1", "gw2"]
    (group,) = cluster.groups.values()
    assert group.order == ["gw1", "gw2"]
    assert group.vrid in {net.vrid for net in found}
    for place, node in enumerate(cluster.nodes.values()):
        assert {
            port.device: (
                {str(a.ip) for a in port.addresses},
                {str(vip) for vip in group.vips[segment]},
            )
            for segment, port in node.segments.items()
        } == {
            net.device: (
                {net.own[place]},
                {str(ip_interface(vip).ip) for vip in net.vips},
            )
            for net in found
        }
        assert node.links["sync0"].device == link
        assert node.links["sync0"].address.ip == ip_address(f"10.99.0.{place + 1}")


def import_made(files):
    """Import the files, assert that the result is valid YAML, and return its text."""
    text = import_files(files, NOWHERE).text
    keys = list(YAML(typ="safe", pure=True).load(text))
    assert keys[:3] == ["name", "nodes", "groups"]
    return text


def importing(folder):
    """Return a function that imports arbitrary bytes, both alone and as the second file of a pair.

    The import must either produce a valid document or raise ConfigError or RefusedError.
    """
    file, other = Path(folder) / "a.conf", Path(folder) / "b.conf"
    other.write_text(PAIR["gw2.conf"])

    def take(data):
        file.write_bytes(data)
        for files in ([file], [other, file]):
            with suppress(ConfigError, RefusedError):
                assert parse_document("x", import_made(files)).problems == []

    return take


GOOD = [text.encode() for text in (*PAIR.values(), SCRIPTED)] + [
    b"$A=192.0.2.1\n~SEQ(N,1,3) $A\n@gw1 $B= \\\n x \\\n y\n"
    b"vrrp_instance V { virtual_ipaddress {\n"
    b"~LST({A,B},{1,2},{3,4}) 192.0.${A}.${B}/24 dev eth0\n} }\n"
]


@pytest.mark.system
def test_broken_files_are_read_or_refused(tmp_path):
    fuzz(importing(tmp_path), GOOD, 7, 150)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_many_broken_files_are_read_or_refused(tmp_path, seed):
    fuzz(importing(tmp_path), GOOD, seed, 5000)


@settings(max_examples=100)
@given(data=st.binary(max_size=200), before=st.sampled_from([b"", b"Sync {\n", b"vrrp_instance "]))
def test_random_bytes_are_read_or_refused(tmp_path_factory, data, before):
    importing(tmp_path_factory.getbasetemp())(before + data)
