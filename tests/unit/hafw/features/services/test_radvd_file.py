"""Test which interface radvd gets for a name in its file, and which files are refused."""

import random

import pytest

from hafw.features.services.radvd_file import radvd_problem, translated_file
from tests.support.config_edits import edited

PATH = "/etc/radvd.conf"
SERVICE = {"services.ra": {"unit": "radvd", "files": [PATH]}}
CONFIG = edited(SERVICE | {"groups.main.vrid": 7, "nodes.gw2.segments.lan.device": "eth1"})
FILE = "# interface wan {{ caf\xe9\nInterface {} {{\n  AdvSendAdvert on;\n  {}\n}};\n"


def content(name, setting="prefix 2001:db8:1::/64 {};"):
    return FILE.format(name, setting).encode("latin-1")


def translated(file, config=CONFIG):
    return translated_file(config, "gw1", config.services["ra"], {PATH: file})


def problem(file, config=CONFIG, has_systemd=True):
    service = config.services["ra"]
    return radvd_problem(config, "gw1", service, {PATH: file}, has_systemd=has_systemd)


@pytest.mark.parametrize("name", ["lan", "lan0", "eth1", "hv1-lan"])
def test_each_name_of_a_segment_leads_to_the_interface_with_the_vips(name):
    assert translated(content(name)) == content("hv7-lan")
    assert problem(content(name)) == ""
    assert "line 2: without systemd" in problem(content(name), has_systemd=False)


def test_a_file_with_the_real_name_needs_no_copy():
    assert translated(content("hv7-lan")) is None
    assert problem(content("hv7-lan"), has_systemd=False) == ""


@pytest.mark.parametrize(
    ("file", "words"),
    [
        (content("eth7"), "line 2: `interface` must name"),
        (content("sync0"), "line 2: `interface` must name"),
        (content("lan", "prefix ::/64 {};"), "line 4: radvd cannot derive"),
        (content("lan", "AdvRASrcAddress { fe80::1; };"), "line 4: AdvRASrcAddress"),
        (content("lan", "RDNSS 2001:db8:1::2 {};"), "line 4: RDNSS"),
        (content("lan0") + content("hv7-lan"), "line 7: an earlier"),
    ],
)
def test_a_file_that_would_not_serve_hosts_is_refused_with_its_line(file, words):
    assert f"{PATH}, {words}" in problem(file)


@pytest.mark.parametrize(
    "setting",
    [
        "prefix ::/64 { Base6Interface wan0; };",
        "AdvRASrcAddress { fe80::1; fe80::200:5eff:fe00:107; };",
        "RDNSS 2001:db8:1::1 2001:db8:1::2 {};",
    ],
)
def test_harmless_settings_are_accepted(setting):
    assert problem(content("lan", setting)) == ""


def test_a_router_needs_an_ipv6_vip_or_a_declared_device():
    changes = {"groups.main.vips.lan": ["192.0.2.254"], "devices.vpn": {"device": "tap*"}}
    config = edited(SERVICE | changes)
    assert "line 2: segment lan has no IPv6 VIP" in problem(content("lan0"), config)
    for file in (content("lan0", "AdvDefaultLifetime 0;"), content("tap3")):
        assert problem(file, config) == ""
        assert translated(file, config) is None


def test_a_stored_file_never_gets_the_same_interface_twice():
    assert translated(content("lan0") + content("hv7-lan")) is None


def test_damaged_files_raise_nothing():
    rng = random.Random(83)
    words = [*content("lan", "prefix ::/64 {}; RDNSS ::1 {};").split(b" "), b'"', b"\0", b"\r\n"]
    for _ in range(500):
        file = b" ".join(rng.choices(words, k=rng.randrange(30)))
        assert problem(file) == "" or problem(file).startswith(f"{PATH}, line ")
        if copy := translated(file):
            assert translated(copy) is None
