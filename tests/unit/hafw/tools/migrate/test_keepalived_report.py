"""Test that the report of `hafwctl import` never describes a lost feature as unnecessary."""

import pytest

from hafw.tools.migrate.keepalived.importer import import_files
from hafw.tools.migrate.keepalived.local_host import LocalHost

CHANNEL = """Sync {
  UDP {
    IPv4_address 192.0.2.1
    IPv4_Destination_Address 192.0.2.2
    Interface eth1
  }
}
"""


def instance(more="", name="LAN", device="eth1", vip="192.0.2.254/24"):
    vips = f"virtual_ipaddress {{\n{vip}\n}}"
    return f"vrrp_instance {name} {{\ninterface {device}\n{more}\n{vips}\n}}\n"


@pytest.fixture
def imported(tmp_path):
    def run(*texts):
        files = [tmp_path / name for name in ("keepalived.conf", "conntrackd.conf")[: len(texts)]]
        for file, text in zip(files, texts, strict=True):
            file.write_text(text)
        return import_files(files, LocalHost("elsewhere"))

    return run


def said(made, what):
    return "\n".join(f"{row.why}; {row.instead}" for row in made.left_out if row.what == what)


TRACKS = "track_interface {\neth0\n}"
WAN = {"name": "WAN", "device": "eth0", "vip": "198.51.100.254/24"}


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (instance(TRACKS), ""),
        (instance() + f"vrrp_sync_group G {{\ngroup {{\nLAN\n}}\n{TRACKS}\n}}", ""),
        (instance(f"state MASTER\n{TRACKS}") + instance("state BACKUP", **WAN), ""),
        (instance(TRACKS) + instance(**WAN), "automatically"),
        (instance("track_interface {\neth1 weight -5\n}"), "weight is not converted"),
        (instance("track_interface {\neth0 weight 0 reverse\n}"), "is down"),
    ],
    ids=["no VIP", "of a sync group", "another group's", "watched", "weight", "reverse"],
)
def test_a_tracked_device_becomes_a_check_or_is_reported(imported, text, words):
    made = imported(text)
    assert words in said(made, "track_interface")
    assert ("interface: {device: eth0}" in made.text) == (not said(made, "track_interface"))
    assert bool(words) == bool(said(made, "track_interface"))


@pytest.mark.parametrize("more", ["", "dont_track_primary"])
def test_an_interface_that_only_carries_advertisements_becomes_a_check(imported, more):
    made = imported(instance(more, device="eth3", vip="192.0.2.254/24 dev eth1"))
    assert ("interface: {device: eth3}" in made.text) == (not more)
    assert ("nodes.NAME.links" in said(made, "the advertisements on eth3")) == (not more)


@pytest.mark.parametrize(
    ("command", "is_needless"),
    [
        ('"/etc/conntrackd/primary-backup.sh primary" root', True),
        ('"/usr/sbin/conntrackd -C /etc/conntrackd/conntrackd.conf -c"', True),
        ('"/usr/local/sbin/vpn.sh; /etc/conntrackd/primary-backup.sh primary"', False),
        ('"/etc/conntrackd/primary-backup.sh primary && systemctl start vpn"', False),
        ("/etc/conntrackd/start-vpn.sh", False),
        ('"/usr/bin/systemctl restart conntrackd openvpn"', False),
    ],
)
def test_only_conntrackd_s_own_script_is_needless(imported, command, is_needless):
    made = imported(instance(f"notify_master {command}"))
    assert ("without scripts" in said(made, "notify_master")) == is_needless


def test_a_channel_over_a_segment_is_reported_and_gives_the_nodes_addresses(imported):
    made = imported(instance(), CHANNEL)
    assert "eth1 has a VIP" in said(made, "conntrackd's channel")
    assert "192.0.2.1/24" in made.text
    assert "192.0.2.2/24" in made.text


def test_a_channel_over_ipv6_is_reported(imported):
    made = imported(instance(), "Sync {\nUDP {\nIPv6_address fd00::1\nInterface eth2\n}\n}\n")
    assert "no IPv4 address" in said(made, "conntrackd's channel")


@pytest.mark.parametrize(
    ("keepalived", "conntrackd", "what"),
    [
        ("global_defs {\nenable_snmp_vrrp\n}", "", "enable_snmp_vrrp"),
        ("global_defs {\nvrrp_strict\n}", "", "vrrp_strict"),
        ("global_defs {\nof_a_later_release\n}", "", "of_a_later_release"),
        ("net_namespace blue", "", "net_namespace"),
        ("linkbeat_use_polling", "", "linkbeat_use_polling"),
        ("virtual_server 192.0.2.254 80 {\n}", "", "virtual_server 192.0.2.254 80"),
        ("", "Stats {\nLogFile on\n}", "Stats"),
        ("", "Later {\n}", "Later"),
    ],
)
def test_what_is_lost_says_what_to_do(imported, keepalived, conntrackd, what):
    made = imported(instance() + keepalived, CHANNEL + conntrackd)
    (row,) = (row for row in made.left_out if row.what == what)
    assert row.instead


def test_mail_settings_point_to_notify(imported):
    assert "`notify`" in said(imported(instance("smtp_alert")), "smtp_alert")
