"""Test the parser of DHCP leases, and how the gateways' tables merge."""

import ipaddress
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hafw.features.services import dhcp_table
from hafw.features.services.dhcp_table import (
    MISSING_S,
    DhcpTable,
    complete_lines,
    parse_lease,
    render_leases,
)

SAMPLES = [
    b"1800000000 02:00:00:00:00:01 192.0.2.100 laptop 01:02:00:00:00:00:01",
    b"0 02:00:00:00:00:02 192.0.2.101 * *",
    b"1800000000 20- 192.0.2.102 infiniband ff:00:01",
    b"1800000000 06-02:00:00:00:00:03 192.0.2.103 $(id);'<b>%s *",
    b"duid 00:01:00:01:32:c9:00:00:02:00:00:00:01:00",
    b"1800000000 4294967295 2001:db8:1::1000 laptop 00:03:00:01:02:00:00:00:00:01",
    b"1800000000 T7 2001:db8:1::1001 * 00:03:00:01:02:00:00:00:00:01",
]


def lease(address, host=None, ends=1000):
    host = address if host is None else host
    return b"%d 02:00:00:00:00:%02x 192.0.2.%d h%d *" % (ends, host, address, host)


def text(*lines):
    return b"".join(line + b"\n" for line in lines)


class Gateway:
    """A table with its file."""

    def __init__(self, *lines, is_active=False, leases_max=1000):
        self.table = DhcpTable()
        self.file = text(*lines)
        self.is_active = is_active
        self.leases_max = leases_max
        self.writes = 0
        self.follow(0)

    @property
    def lines(self):
        return set(complete_lines(self.file))

    def follow(self, now):
        self.table.read_file(self.file, is_active=self.is_active, now=now)
        leases = self.table.next_file(self.leases_max, is_active=self.is_active)
        if leases is not None:
            self.file = render_leases(leases)
            self.table.file_replaced(leases)
            self.writes += 1


def exchange(*gateways, now=0):
    for _ in range(3):
        for sender in gateways:
            sender.follow(now)
            for receiver in gateways:
                receiver.table.merge(sender.table.changes_since(0), now=now)


def pair(*lines):
    gateways = Gateway(*lines, is_active=True), Gateway()
    exchange(*gateways)
    return gateways


def test_every_kind_of_line_arrives_unchanged():
    active, backup = pair(*SAMPLES, b"vendorclass 192.0.2.100 4d:53")
    assert (backup.lines, backup.table.count, active.writes) == (set(SAMPLES), 6, 0)


@settings(max_examples=100, derandomize=True, deadline=None)
@given(
    ends=st.integers(1, 1 << 40),
    address=st.ip_addresses(),
    name=st.binary(max_size=8) | st.text("az09-_*$;", max_size=300).map(str.encode),
    client=st.binary(max_size=255),
)
def test_a_name_is_taken_exactly_if_it_is_one_printable_word(ends, address, name, client):
    host = "02:00:00:00:00:01" if address.version == 4 else "7"
    line = f"{ends} {host} {address} ".encode() + name + f" {client.hex(':') or '*'}".encode()
    parsed = parse_lease(line)
    assert bool(parsed) == (0 < len(name) < 256 and all(32 < byte < 127 for byte in name))
    if parsed:
        assert (parsed.ends, ipaddress.ip_address(parsed.address)) == (ends, address)
        assert render_leases([parsed]) == text(line)


@pytest.mark.parametrize("seed", range(5))
def test_a_damaged_line_never_shifts_the_fields_that_dnsmasq_reads(seed):
    rng = random.Random(seed)
    pieces = [b"", b" ", b"\n", b"\r", b"\0", b"\xff", b":", b"-", b"1", b"9" * 300, b":00" * 300]
    accepted = 0
    for _ in range(2000):
        line = bytearray(rng.choice(SAMPLES))
        for _ in range(rng.randint(1, 3)):
            at = rng.randrange(len(line) + 1)
            line[at : at + rng.randrange(3)] = rng.choice([*pieces, rng.randbytes(1)])
        if parse_lease(bytes(line)):
            accepted += 1
            assert line.decode("ascii").isprintable()
            widths = (255, 255) if line.startswith(b"duid ") else (255, 255, 64, 255, 764)
            for field, width in zip(line.split(), widths, strict=True):
                assert len(field) <= width
    assert accepted > 20


def test_a_partly_written_file_releases_nothing():
    active, backup = pair(*SAMPLES)
    serial = active.table.serial
    for length in range(len(active.file) + 1):
        active.file = text(*SAMPLES)[:length]
        exchange(active, backup)
    assert (active.table.serial, active.writes, backup.writes) == (serial, 0, 1)


def test_a_file_that_stays_torn_is_repaired():
    active, backup = pair(*SAMPLES)
    active.file = active.file[:100]
    exchange(active, backup)
    exchange(active, backup, now=MISSING_S)
    assert active.lines == backup.lines == set(SAMPLES)


def test_a_returning_gateway_revives_no_released_or_shortened_lease():
    active, backup = pair(lease(1), lease(2, ends=0))
    returning = Gateway(*backup.lines)
    active.file = text(lease(2, ends=500))
    active.follow(0)
    exchange(active, returning, now=MISSING_S)
    assert (returning.lines, active.writes) == ({lease(2, ends=500)}, 0)


@pytest.mark.parametrize("old_end", [0, 5000])
def test_a_lease_in_a_returning_gateways_file_displaces_no_served_one(old_end):
    printer = lease(30, host=2)
    active = Gateway(printer, is_active=True)  # Its hafwd has restarted since the withdrawal.
    returning = Gateway(lease(30, host=1, ends=old_end))
    exchange(returning, active)
    assert (active.lines, returning.lines, active.writes) == ({printer}, {printer}, 0)


def test_a_release_after_a_restart_of_hafwd_reaches_a_gateway_that_saw_the_grant():
    active, backup = pair()
    active.file = text(lease(1))
    exchange(active, backup)
    restarted = Gateway(lease(1), is_active=True)
    restarted.file = b""
    restarted.follow(0)
    exchange(restarted, backup, now=MISSING_S)
    assert restarted.lines == backup.lines == set()


def test_a_split_ends_with_all_leases_and_the_later_of_two_rivals():
    active = Gateway(lease(1), lease(3, 31), lease(4, 41, 1001), b"duid 01", is_active=True)
    other = Gateway(is_active=True)
    other.file = text(lease(2), lease(3, 32, 1001), lease(4, 42), b"duid 02")
    other.follow(0)
    other.is_active = False
    exchange(other, active)
    merged = {lease(1), lease(2), lease(3, 32, 1001), lease(4, 41, 1001), b"duid 01"}
    assert (active.lines, other.lines, active.writes) == (merged, merged, 1)


def test_a_missed_renewal_costs_a_restart_only_if_the_earlier_lease_ends():
    active = Gateway(lease(1), is_active=True)
    exchange(active, Gateway(lease(1, ends=2000)))
    assert active.writes == 0
    active.follow(1000)
    assert active.lines == {lease(1, ends=2000)}


def test_dnsmasq_never_gets_more_leases_than_it_starts_with():
    active = Gateway(lease(1), b"duid 01", is_active=True, leases_max=2)
    backup = Gateway(lease(2, ends=2000), lease(3, ends=3000), leases_max=2)
    exchange(active, backup)
    assert active.lines == {lease(1), lease(3, ends=3000), b"duid 01"}
    assert (len(backup.lines), active.table.left_out) == (3, 1)


def test_the_table_is_bounded(monkeypatch):
    monkeypatch.setattr(dhcp_table, "LEASES_MAX", 5)
    monkeypatch.setattr(dhcp_table, "LINES_MAX", 15)
    active, backup = pair()
    for host in range(50):
        active.file = text(lease(1, host, ends=0))
        exchange(active, backup)
        assert backup.lines == active.lines
    backup.table.merge({lease(address): 1 for address in range(99)}, now=0)
    assert len(backup.table.changes_since(0)) == 15


@pytest.mark.parametrize("seed", range(40))
@pytest.mark.parametrize("restarts", [False, True])
def test_the_gateways_agree_after_splits_restarts_and_old_messages(restarts, seed):
    """The last lease of each address stays, unless a restart has left only a file that has it."""
    rng = random.Random(seed)
    gateways = [Gateway(is_active=True), Gateway(), Gateway()]
    messages = [{}]
    last = {}
    only_in_a_file = set()
    for now in range(150):
        gateway = rng.choice(gateways)
        match rng.choice(["lease", "lease", "role", "restart", "send", "receive"]):
            case "lease" if gateway.is_active:
                address = rng.randrange(8)
                last[address] = lease(address, rng.randrange(3), 1000 + now)
                others = [line for line in gateway.lines if b".%d " % address not in line]
                gateway.file = text(last[address], *sorted(others))
            case "role":
                gateway.is_active = not gateway.is_active
            case "restart" if restarts:
                only_in_a_file |= gateway.lines
                gateway.table = DhcpTable()
            case "send":
                messages.append(gateway.table.changes_since(0))
            case "receive":
                gateway.table.merge(rng.choice(messages), now=now)
        gateway.follow(now)
    for gateway in gateways:
        gateway.is_active = gateway is gateways[0]
    exchange(*gateways, now=150)
    agreed = gateways[1].lines
    assert gateways[2].lines == agreed
    assert len(agreed) == len(last)
    assert set(last.values()) - only_in_a_file <= agreed
    served = {parse_lease(line).binding for line in gateways[0].lines}
    assert served == {parse_lease(line).binding for line in agreed}
