"""Test that the netlink constants match the kernel's, and that the parsers withstand any input."""

import ast
import errno
import re
import socket
import struct
import subprocess
from pathlib import Path

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from hafw.base.errors import KernelError
from hafw.kernel import netlink, rtnetlink, uapi
from hafw.kernel.netlink import attribute, message
from hafw.kernel.nft import messages

KINDS = st.integers(0, 0x3FFF)
VALUES = st.binary(max_size=24)
NESTED = st.recursive(
    st.sampled_from([b"macvlan\0", bytes(4), bytes(32)]) | VALUES,
    lambda inner: st.lists(st.tuples(st.integers(1, 21), inner), max_size=5).map(
        lambda items: b"".join(attribute(*item) for item in items)
    ),
)
ADDED_LATER = """
#include <linux/version.h>
#if LINUX_VERSION_CODE < KERNEL_VERSION(6, 4, 0)
#define IFLA_MACVLAN_BC_CUTOFF __IFLA_MACVLAN_MAX
#endif
"""
"""Debian 12's headers lack this attribute, which Linux 6.4 appended to its enum."""


def test_the_numbers_are_those_of_the_kernels_headers():
    source = Path(uapi.__file__).read_text()
    headers = ["sys/socket.h", *re.findall(r"(?m)^# (\S+\.h)$", source)]
    names = [node.id for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Name)]
    assert len(names) > 200
    program = "".join(f"#include <{header}>\n" for header in headers)
    program += ADDED_LATER
    program += "".join(
        f'_Static_assert({name} == {getattr(uapi, name)}, "{name}");\n' for name in names
    )
    compiler = ["cc", "-fsyntax-only", "-x", "c", "-"]
    result = subprocess.run(compiler, input=program, text=True, capture_output=True, check=False)
    assert result.returncode == 0, result.stderr


@seed(1)
@given(st.lists(st.tuples(KINDS, VALUES), max_size=8), st.sampled_from([0, 0x4000, 0x8000]))
def test_attributes_are_read_as_written(items, flag):
    content = b"".join(attribute(kind | flag, value) for kind, value in items)
    assert list(netlink.each_attribute(content)) == items
    assert netlink.attributes(content) == dict(items)


@seed(2)
@given(st.lists(st.tuples(KINDS, KINDS, VALUES), max_size=8))
def test_messages_are_read_as_written(items):
    datagram = b"".join(message(*item) + bytes(-len(item[2]) % 4) for item in items)
    assert list(netlink.messages_with_flags(datagram)) == items


@seed(3)
@given(st.binary(max_size=20), NESTED, st.data())
def test_parsers_withstand_damaged_and_truncated_input(noise, content, data):
    size = data.draw(st.sampled_from([0, 4, 8, 12, 16, 20]))
    body = bytearray(
        (data.draw(st.sampled_from([b"", b"\2", noise])) + bytes(20))[:size] + content
    )
    for at in data.draw(st.lists(st.integers(0, 200), max_size=2)):
        body[at : at + 1] = noise[:1]
    damaged = bytes(body[: data.draw(st.none() | st.integers(0, len(body)))])
    assert netlink.attributes(damaged) == dict(netlink.each_attribute(damaged))
    for kind in (uapi.RTM_NEWLINK, uapi.RTM_NEWADDR, uapi.RTM_NEWNETCONF):
        rtnetlink.parse_interface_datagram(message(kind, 0, damaged) + noise)
    if route := rtnetlink.parse_route(damaged):
        route.next_hops()
    list(rtnetlink.multipath_hops(damaged))
    rtnetlink.parse_rule(damaged)
    rtnetlink.parse_neighbour(damaged)
    rtnetlink.parse_root_qdisc(damaged)
    messages.parse_comment(damaged)
    list(messages.parse_elements(damaged))


@seed(4)
@given(st.ip_addresses(), st.integers(1, 1 << 30), st.integers(0, 32))
def test_addresses_and_neighbours_are_read_as_written(address, index, prefix):
    parsed = rtnetlink.parse_address(rtnetlink.address_body(index, f"{address}/{prefix}"))
    assert (parsed.index, parsed.octets, parsed.prefix) == (index, address.packed, prefix)
    body = rtnetlink.neighbour_body(index, address.packed, bytes(6))
    assert rtnetlink.parse_neighbour(body)[1:] == (index, address.packed)


@seed(5)
@given(st.dictionaries(KINDS, VALUES, max_size=4), st.text("abc ", min_size=1, max_size=100))
def test_expressions_and_comments_are_read_as_written(fields, comment):
    rule = {uapi.NFTA_RULE_EXPRESSIONS: messages.pack_expression("cmp", fields) * 2}
    assert messages.parse_expressions(rule) == [("cmp", fields)] * 2
    assert messages.parse_comment(messages.pack_comment(comment)) == comment


@pytest.mark.parametrize(
    ("last", "check_done", "fails"),
    [
        (uapi.NLMSG_DONE, True, True),
        (uapi.NLMSG_DONE, False, False),
        (uapi.NLMSG_ERROR, False, True),
    ],
)
def test_a_dump_yields_its_messages_before_it_reports_an_errno(last, check_done, fails):
    ours, kernel = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    with ours, kernel:
        kernel.send(message(uapi.RTM_NEWLINK, 0, b"eth0"))
        end = message(last, 0, struct.pack("=i", -errno.ENOENT))
        kernel.send(message(uapi.RTM_NEWLINK, 0, b"eth1") + end)
        dump = netlink.dump_datagrams(ours, uapi.RTM_GETLINK, b"", check_done=check_done)
        assert next(dump) + next(dump) == [
            (uapi.RTM_NEWLINK, b"eth0"),
            (uapi.RTM_NEWLINK, b"eth1"),
        ]
        with pytest.raises(FileNotFoundError if fails else StopIteration):
            next(dump)


@pytest.mark.parametrize(
    ("code", "fails"), [(0, False), (errno.EAFNOSUPPORT, False), (errno.EMSGSIZE, True)]
)
def test_a_dump_that_the_kernel_cuts_short_is_an_error(monkeypatch, code, fails):
    ours, kernel = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    monkeypatch.setattr(netlink, "open_socket", lambda _protocol: ours)
    with ours, kernel:
        end = message(uapi.NLMSG_DONE, 0, struct.pack("=i", -code))
        kernel.send(message(uapi.RTM_NEWRULE, 0, b"rule") + end)
        dump = netlink.dump(uapi.NETLINK_ROUTE, uapi.RTM_GETRULE, b"", "rules")
        assert next(dump) == (uapi.RTM_NEWRULE, b"rule")
        with pytest.raises(KernelError if fails else StopIteration):
            next(dump)
