"""Test the table of hosts, the decisions behind `hafwctl host`, and the file for dnsmasq."""

import shutil
import subprocess
from ipaddress import ip_address

import pytest

from hafw.base.errors import RefusedError, StateError
from hafw.config.load import parse_cluster
from hafw.features.hosts import declaring, sightings
from hafw.features.hosts.generated import RESERVATIONS_FILE, with_generated_files
from hafw.features.hosts.sightings import Lease, Sightings, rates_between
from hafw.features.hosts.table import Blocks, host_rows
from hafw.features.operations.host_names import HostNames, has_names
from hafw.features.services.bundle import FileAccess, ServiceBundle, ServiceFile
from hafw.lists.spans import FOREVER, spans_of
from hafw.policy.hosts.document import parse_hosts
from hafw.policy.schema.addresses import MAC, mac_text
from hafw.policy.sets.bans import record_changes
from hafw.policy.sets.blocked_hosts import BLOCKED
from hafw.runtime.clients.hosts import Ban, Named
from tests.support.own_lab import FOLDER

LAB = (FOLDER / "cluster.yaml").read_text()
PC, WIFI, NAS, GUEST, GW2 = range(0x02005E100001, 0x02005E100006)
HOSTS = parse_hosts(
    f"hosts:\n  pc: {{mac: [{mac_text(PC)}, {mac_text(WIFI)}]}}\n"
    f"  nas: {{mac: {mac_text(NAS)}, address: [192.0.2.20, '2001:db8:1::20']}}\n"
)


def site(files="/etc/dnsmasq.d/"):
    service = f"services:\n  dns: {{unit: dnsmasq, files: [{files}]}}\n" if files else ""
    return parse_cluster(FOLDER / "cluster.yaml", LAB + service)


def packed(text):
    return ip_address(text).packed


def rows(neighbours, leases=(), lists=None, rates=None):
    seen = Sightings({packed(text): mac.to_bytes(6) for text, mac in neighbours.items()}, rates)
    return host_rows(site(), HOSTS, [seen], leases, Blocks(lists or {}, (), 5), ())


def test_a_row_joins_all_addresses_and_a_claimed_name_joins_nothing():
    neighbours = {"2001:db8:1::7": WIFI, "192.0.2.7": PC, "fe80::7": PC, "192.0.2.2": GW2}
    rates = {packed("192.0.2.7"): (10, 1), packed("2001:db8:1::7"): (20, 2)}
    lease = Lease(packed("192.0.2.9"), GUEST, 99.0, "pc")
    nas, pc, guest = rows(neighbours | {"192.0.2.9": PC}, [lease], rates=rates)
    assert (nas.addresses, nas.reserved[0], nas.segment) == ((), "192.0.2.20", "lan")
    assert (pc.addresses, pc.rx_bps, pc.tx_bps) == (("192.0.2.7", "2001:db8:1::7"), 30, 3)
    assert (guest.name, guest.dhcp_name, guest.addresses) == ("", "pc", ("192.0.2.9",))
    with pytest.raises(RefusedError, match="does not count"):
        declaring.parse_host(HOSTS.hosts, "annas-phone")


def test_a_host_is_blocked_only_with_all_its_macs():
    def blocked(*macs):
        wanted = {BLOCKED[MAC]: spans_of([(mac, mac) for mac in macs], MAC, (1, FOREVER))}
        return rows({}, lists=wanted | record_changes({}, wanted, "anna", "spam", 1))[1]

    assert not blocked(PC).blocked
    assert blocked(PC, WIFI).ban == Ban("anna", 0.001, "spam", None)


def test_a_rate_is_the_gain_of_each_direction():
    before = {b"old": (b"pc", b"net", 100, 1000)}
    after = {b"old": (b"pc", b"net", 110, 1500), b"new": (b"net", b"pc", 20, 5)}
    assert rates_between(before, after, 2.0)[b"pc"] == (2080, 60)


def test_a_lease_brings_no_hostile_name(tmp_path, monkeypatch):
    file = tmp_path / "leases"
    file.write_text(
        f"0 {mac_text(PC)} 192.0.2.7 <b>x</b> *\n0 {mac_text(NAS)} 192.0.2.8 Nas_1 *\n"
        f"0 00:00:00:00:00:00 192.0.2.9 zero *\n1 {mac_text(GUEST)} 192.0.2.10 ended *\n"
    )
    monkeypatch.setattr(sightings, "lease_file", lambda *_: file)
    assert [lease.name for lease in sightings.read_host_leases(site(), "gw1")] == ["", "Nas_1"]


@pytest.mark.parametrize(
    ("address", "words"),
    [
        ("192.0.2.20", "reserved for nas"),
        ("192.0.2.254", "a VIP"),
        ("2001:db8:1::2", "an address of gw2"),
        ("192.0.2.255", "first or last"),
        ("192.0.3.7", "none of the segments"),
        ("192.0.2.9", f"in use by {mac_text(GUEST)}"),
    ],
)
def test_a_reservation_that_conflicts_is_refused(address, words):
    users = {packed("192.0.2.9"): GUEST}
    with pytest.raises(RefusedError, match=words):
        declaring.plan_reservation(site(), HOSTS, "pc", ip_address(address), users, force=False)


def test_a_device_gets_the_name_of_another_only_on_purpose():
    with pytest.raises(RefusedError, match="is taken"):
        declaring.plan_name(HOSTS, GUEST, "nas", force=False)
    with pytest.raises(RefusedError, match="is taken"):
        declaring.plan_name(HOSTS, "pc", "nas", force=True)
    [edit] = declaring.plan_name(HOSTS, GUEST, "nas", force=True).edits
    assert edit.value["mac"] == [mac_text(NAS), mac_text(GUEST)]


def own_file(line):
    file = ServiceFile(f"{line}\n".encode(), FileAccess("root", "root", 0o644))
    return ServiceBundle(files={"/etc/dnsmasq.d/office.conf": file})


def test_the_file_for_dnsmasq_comes_and_goes_with_the_reservations(tmp_path):
    bundle = with_generated_files(own_file(f"dhcp-host={mac_text(PC)},192.0.2.7"), site(), HOSTS)
    content = bundle.files[RESERVATIONS_FILE].content
    assert content.endswith(f"={mac_text(NAS)},192.0.2.20,[2001:db8:1::20],nas\n".encode())
    assert RESERVATIONS_FILE in bundle.services["dns"].paths
    assert with_generated_files(bundle, site(), HOSTS) == bundle
    emptied = with_generated_files(bundle, site(), parse_hosts(""))
    assert emptied.files[RESERVATIONS_FILE] is None
    assert emptied.services["dns"] != bundle.services["dns"]
    assert with_generated_files(ServiceBundle(), site(""), HOSTS) == ServiceBundle()
    if shutil.which("dnsmasq"):
        (tmp_path / "conf").write_bytes(content)
        subprocess.run(["dnsmasq", "--test", f"--conf-file={tmp_path}/conf"], check=True)


@pytest.mark.parametrize("value", ["x,192.0.2.20", "x,[2001:db8:1::20]", mac_text(NAS).upper()])
def test_an_own_line_must_not_contradict_a_reservation(value):
    with pytest.raises(StateError, match=r"office\.conf, line 1 .* reservation for nas"):
        with_generated_files(own_file(f"dhcp-host={value}"), site(), HOSTS)


def test_a_reservation_that_would_not_reach_dnsmasq_is_refused():
    with pytest.raises(StateError, match=r"list /etc/dnsmasq\.d/"):
        with_generated_files(ServiceBundle(), site("/etc/dnsmasq.conf"), HOSTS)


NAMES = HostNames(
    {
        "pc": Named((mac_text(PC),), ("192.0.2.7", "2001:db8:1::7")),
        "beef": Named((), ("2001:db8:1::20",)),
    }
)


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("tcp pc 198.51.100.9:443", "tcp 192.0.2.7 198.51.100.9:443"),
        ("tcp PC:99 -> [2001:db8:2::9]:443", "tcp [2001:db8:1::7]:99 -> [2001:db8:2::9]:443"),
        ("tcp pc beef:22", "tcp [2001:db8:1::7] [2001:db8:1::20]:22"),
        ("ping pc fd00::1", "ping [2001:db8:1::7] fd00::1"),
    ],
)
def test_a_name_in_a_packet_takes_the_ip_version_of_the_other_end(typed, meant):
    assert has_names(typed.split())
    assert NAMES.as_packet(typed.split()) == (meant.split(), PC.to_bytes(6))


def test_other_packets_have_no_names():
    for typed in ("ping fd00::1 fd00::2", "tcp aa-bb-cc-dd-ee-ff 192.0.2.9:1", "pc"):
        assert not has_names(typed.split())
    with pytest.raises(RefusedError, match="no IPv4 address of beef"):
        NAMES.as_packet(["ping", "beef", "192.0.2.9"])
