"""Test how `hafwctl import` converts the files of a keepalived and conntrackd pair."""

import json
import os
import re
import resource
from ipaddress import ip_interface

import pytest

from hafw.base.errors import ConfigError, RefusedError
from hafw.cli.main import main
from hafw.config.document import parse_document, validate
from hafw.config.model import ClusterConfig
from hafw.tools.migrate.keepalived import sources
from hafw.tools.migrate.keepalived.importer import import_files
from hafw.tools.migrate.keepalived.local_host import LocalHost
from hafw.tools.setup.adapt import adapt_cluster
from hafw.tools.setup.plan import FoundDevice
from tests.support.keepalived_pair import GW1, GW2, PAIR, SYNC1

NOWHERE = LocalHost("elsewhere")


def machine(name, **addresses):
    """Return a local host whose interfaces have the given space-separated addresses."""
    held = {d: [ip_interface(a) for a in found.split()] for d, found in addresses.items()}
    return LocalHost(name, held)


@pytest.fixture
def imported(tmp_path, monkeypatch):
    """Return a function that writes the given files, imports them and returns the result."""
    monkeypatch.chdir(tmp_path)

    def do(files, here=NOWHERE):
        for name, text in files.items():
            path = tmp_path / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(text if isinstance(text, bytes) else text.encode())
        names = [name for name in files if not name.startswith("conf.d/")]
        return import_files([path.__class__(name) for name in names], here)

    return do


def cluster(made):
    return validate(parse_document("cluster.yaml", made.text), ClusterConfig)


def instance(name="VI_1", vips="192.0.2.10/24", more="", vrid=51, device="eth0"):
    return (
        f"vrrp_instance {name} {{\n interface {device}\n virtual_router_id {vrid}\n{more}\n"
        f" virtual_ipaddress {{\n  {vips}\n }}\n}}\n"
    )


def vips(made, group="main"):
    lines = made.text[made.text.index("groups:") :]
    assert f"  {group}:" in lines
    found = parse_document("x", made.text).value["groups"][group]["vips"]
    return {segment: list(addresses) for segment, addresses in found.items()}


def left(made):
    return {row.what for row in made.left_out}


def test_a_whole_pair_is_a_cluster_that_loads(imported):
    made = imported(PAIR)
    found = cluster(made)
    assert "FILL-IN" not in made.text.partition("# wit:")[0]
    assert list(found.nodes) == ["gw1", "gw2"]
    gw2 = found.nodes["gw2"]
    assert [str(a) for a in gw2.segments["lan"].addresses] == ["198.51.100.2/24"]
    assert (gw2.links["sync0"].device, str(gw2.links["sync0"].address)) == ("eth2", "10.99.0.2/29")
    (group,) = found.groups.values()
    assert (group.vrid, group.order) == (51, ["gw1", "gw2"])
    assert vips(made) == {"wan": ["192.0.2.10", "192.0.2.11"], "lan": ["198.51.100.10"]}
    assert str(group.upstream["wan"].address) == "192.0.2.254"
    assert found.sync.transport == "unicast"


def test_everything_left_out_is_named_with_its_line_and_no_secret(imported):
    made = imported(PAIR)
    rows = {(row.file, row.what): row for row in made.left_out}
    assert GW1.split("\n")[rows["gw1.conf", "authentication"].line - 1].strip() == (
        "authentication {"
    )
    assert "cluster" not in rows["gw1.conf", "notify_master"].instead
    assert "VRID 51" in rows["gw2.conf", "virtual_router_id 52"].instead
    assert ("conntrackd.conf", "Filter") in rows
    assert "s3cret" not in made.text + repr(made.left_out)
    # The ping is an upstream check.
    assert not left(made) & {"vrrp_script chk_gw", "track_script"}
    wan = GW1.split("\n").index("vrrp_instance VI_WAN {") + 1  # VI_LAN has nopreempt.
    assert [row.line for row in made.left_out if row.what == "preempt"] == [wan, wan]


def test_a_ping_loses_neither_its_weight_nor_its_timing_silently(imported):
    assert "the timing of chk_gw" in left(imported(PAIR))
    weighted = {
        name: text.replace("interval 2", "interval 2\n weight -5") for name, text in PAIR.items()
    }
    found = cluster(imported(weighted))
    assert not any(group.upstream for group in found.groups.values())
    assert found.checks["chk-gw"].interval_ms == 2000


def test_what_followed_the_master_is_told_its_key(imported):
    more = "notify_fault /down\nnotify_deleted /any\nvirtual_routes {\n10.0.0.0/8\n}\n"
    more += 'notify_backup "/etc/conntrackd/primary-backup.sh backup"'
    made = imported({"k.conf": instance(vips="192.0.2.10/24\n10.1.1.1 dev lo", more=more)})
    instead = {row.what: row.instead for row in made.left_out}
    assert "when: backup" in instead["notify_fault"]
    assert "$HAFW_ROLE" in instead["notify_deleted"]
    assert instead["notify_backup"] == ""
    assert "both gateways" in instead["virtual_routes"]
    assert '{address: "10.1.1.1/32"}' in instead["VIP 10.1.1.1"]


def test_the_order_of_the_files_does_not_matter(imported):
    made = imported({name: PAIR[name] for name in ("conntrackd.conf", "gw2.conf", "gw1.conf")})
    assert cluster(made) == cluster(imported(PAIR))


def test_one_nodes_file_leaves_the_others_links_to_fill_in(imported):
    made = imported({"keepalived.conf": GW1})
    with pytest.raises(ConfigError) as refused:
        cluster(made)
    assert {p.path for p in refused.value.problems} == {
        f"nodes.{node}.links.sync0.{key}"
        for node in ("gw1", "gw2")
        for key in ("device", "address")
    }
    assert all("FILL-IN" in (p.value or "") for p in refused.value.problems)


def test_this_machines_addresses_are_taken_if_it_is_a_node(imported):
    here = machine(
        "left",
        eth0="192.0.2.1/25 192.0.2.10/24 fe80::1/64",
        eth1="198.51.100.1/24 198.51.100.10/32 198.51.100.9/24",
        eth2="10.99.0.1/30",
    )
    made = imported({"keepalived.conf": GW1, "conntrackd.conf": SYNC1}, here)
    found = cluster(made)
    assert list(found.nodes) == ["left", "gw2"]
    left_node, right = found.nodes.values()
    assert [str(a) for a in left_node.segments["wan"].addresses] == ["192.0.2.1/25"]
    assert [str(a) for a in right.segments["wan"].addresses] == ["192.0.2.2/25"]
    assert [str(n.links["sync0"].address) for n in found.nodes.values()] == [
        "10.99.0.1/30", "10.99.0.2/30",
    ]  # fmt: skip


def test_a_machine_that_is_no_node_gives_nothing(imported):
    made = imported({"a.conf": instance()}, machine("desk", eth0="10.1.2.3/24"))
    assert "10.1.2.3" not in made.text
    assert "desk" not in made.text
    assert "addresses: [FILL-IN/24]" in made.text


def test_nor_does_one_that_has_a_nodes_address_and_not_its_device(imported):
    files = {"a.conf": instance(device="eth1", more="unicast_src_ip 192.0.2.2")}
    assert "desk" not in imported(files, machine("desk", eth0="192.0.2.2/24")).text
    assert "desk" in imported(files, machine("desk", eth1="192.0.2.2/24")).text


def test_a_vip_tells_the_prefix_length_of_its_segment(imported):
    script = 'vrrp_script up {\n script "/bin/ping -c1 203.0.113.1"\n}\n'
    track = " track_script {\n  up\n }"
    lines = "203.0.113.4/28\n192.168.5.1/23 dev eth1\n10.1.0.1 dev eth2\n10.2.0.1/32 dev eth3"
    made = imported({"a.conf": script + instance(vips=lines, more=track)})
    guess = "      # /24 is a guess\n"
    assert "      eth0: {device: eth0, addresses: [FILL-IN/28]}\n" in made.text
    assert "      eth1: {device: eth1, addresses: [FILL-IN/23]}\n" in made.text
    for device in ("eth2", "eth3"):
        line = f"      {device}: {{device: {device}, addresses: [FILL-IN/24]}}\n"
        assert made.text.count(guess + line) == made.text.count(line) == 2
    assert made.text.count(guess) == 6  # The links' devices are guessed too.
    assert "      eth0: {address: 203.0.113.1}\n" in made.text
    assert not left(made) & {"vrrp_script", "vrrp_script up"}


def test_a_backups_file_alone_makes_its_node_the_second(imported):
    nodes = parse_document("x", imported({"keepalived.conf": GW2}).text).value
    assert list(nodes["nodes"]) == ["gw1", "gw2"]
    assert nodes["nodes"]["gw2"]["segments"]["wan"]["addresses"] == ["192.0.2.2/24"]


def test_one_file_with_conditions_is_both_nodes(imported):
    text = """\
global_defs {
  @left router_id one
  @right router_id two
}
@left $OWN=1
@right $OWN=2
vrrp_instance VI_1 {
  interface eth0
  virtual_router_id 7
  @left priority 100
  @^left priority 200
  unicast_src_ip 192.0.2.${OWN}
  virtual_ipaddress { 192.0.2.10/24 }
}
"""
    copies = {"a-right.conf": text, "b-left.conf": text}
    assert parse_document("x", imported(copies).text).value["nodes"].keys() == {"right", "left"}
    found = parse_document("x", imported({"keepalived.conf": text}).text).value
    assert found["groups"]["main"]["order"] == ["right", "left"]
    assert found["nodes"]["right"]["segments"]["eth0"]["addresses"] == ["192.0.2.2/24"]


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("192.0.2.10", ["192.0.2.10"]),
        ("192.0.2.10/24 brd + dev eth0 scope global label eth0:1 ! old", ["192.0.2.10"]),
        ("192.0.2.10/24#old\n\t192.0.2.11", ["192.0.2.10", "192.0.2.11"]),
        ("~SEQ(N, 1, 3) 192.0.2.${N}/24", ["192.0.2.1", "192.0.2.2", "192.0.2.3"]),
        ("~SEQx(N, 0x9, 0xb) 2001:db8::$N", ["2001:db8::9", "2001:db8::a", "2001:db8::b"]),
        ("~LST({A,B},{2,7},{3,8}) 192.0.${A}.${B}", ["192.0.2.7", "192.0.3.8"]),
        ("$VIP=192.0.2.${N}\n$N=4\n$VIP\n$N=5\n${VIP}/24", ["192.0.2.4", "192.0.2.5"]),
        ("192.0.2.300\n192.0.2.10", ["192.0.2.10"]),
        ("fe80::1/64\n2001:db8::1/64", ["2001:db8::1", "fe80::1"]),
        ("192.0.2.10\n192.0.2.10", ["192.0.2.10"]),
        ("224.0.0.1\n127.0.0.1\n192.0.2.10", ["192.0.2.10"]),
    ],
)
def test_vips_as_people_write_them(imported, lines, expected):
    assert vips(imported({"keepalived.conf": instance(vips=lines)})) == {"eth0": expected}


def test_a_definition_of_many_lines_makes_instances(imported):
    text = """\
$INSTANCE= \\
vrrp_instance VI_${NUM} { \\
    interface eth0.${NUM} \\
    virtual_router_id ${NUM} \\
    @high priority 130 \\
    virtual_ipaddress { \\
        10.0.${NUM}.254/24 \\
    } \\
}
$NUM=1
$INSTANCE
$NUM=2
$INSTANCE
"""
    found = vips(imported({"keepalived.conf": text}))
    assert found == {"vlan1": ["10.0.1.254"], "vlan2": ["10.0.2.254"]}


def test_braces_stand_anywhere_and_may_be_missing(imported):
    text = "vrrp_instance VI_1\n{\ninterface eth0\nvirtual_ipaddress{\n192.0.2.10 }\n"
    text += "vrrp_instance VI_2{\n interface eth1\n virtual_ipaddress { 192.0.3.10 }}}\n"
    made = imported({"keepalived.conf": text})
    assert vips(made) == {"eth0": ["192.0.2.10"], "eth1": ["192.0.3.10"]}
    assert {"vrrp_instance {", "}"} <= left(made)


def test_windows_lines_and_old_encodings(imported):
    text = ("# f\xfcr alle\r\n" + GW1.replace("\n", "\r\n")).encode("latin-1")
    assert vips(imported({"keepalived.conf": text}))["lan"] == ["198.51.100.10"]


def test_instances_that_one_node_had_first_are_one_group(imported):
    both = instance("VI_A") + instance("VI_B", "198.51.100.10/24", device="eth1")
    assert set(vips(imported({"keepalived.conf": both}))) == {"eth0", "eth1"}
    shared = instance("VI_A", more=" priority 150") + instance(
        "VI_B", "198.51.100.10/24", " priority 100", device="eth1"
    )
    other = shared.replace("150", "x").replace("100\n", "150\n").replace("x", "100")
    made = parse_document("x", imported({"gw1.conf": shared, "gw2.conf": other}).text).value
    assert {name: group["order"] for name, group in made["groups"].items()} == {
        "vi-a": ["gw1", "gw2"],
        "vi-b": ["gw2", "gw1"],
    }
    assert len({group["vrid"] for group in made["groups"].values()}) == 2


def test_ipv6_beside_ipv4_is_the_same_group_and_segment(imported):
    text = instance("LAN_4") + instance(
        "LAN_6", "fe80::1\nfe80::200:5eff:fe00:102\n2001:db8::1/64"
    )
    made = imported({"keepalived.conf": text})
    assert vips(made) == {"lan": ["192.0.2.10", "2001:db8::1", "fe80::1"]}
    (row,) = (row for row in made.left_out if row.what.startswith("VIP fe80:"))
    assert "fe80::200:5eff:fe00:133" in row.instead


@pytest.mark.parametrize(("vmac", "device"), [(" use_vmac vb", "vb"), (" use_vmac", "vrrp.52")])
def test_the_virtual_mac_that_hosts_know_stays(imported, vmac, device):
    text = instance("VI_A") + instance("VI_B", "198.51.100.10/24", vmac, 52, "eth1")
    text = text.replace("198.51.100.10/24", f"198.51.100.10/24 dev {device}")
    found = parse_document("x", imported({"keepalived.conf": text}).text).value
    assert found["groups"]["main"]["vrid"] == 52
    assert {s["device"] for s in found["nodes"]["gw1"]["segments"].values()} == {"eth0", "eth1"}


def test_own_mac_is_suggested_where_keepalived_had_no_virtual_mac(imported):
    text = imported({"gw1.conf": GW1, "gw2.conf": GW2, "c": SYNC1}).text
    assert parse_document("x", text).value["groups"]["main"].get("own_mac") is None
    accepted = parse_document("x", text.replace("# own_mac:", "own_mac:"))
    assert sorted(validate(accepted, ClusterConfig).groups["main"].own_mac) == ["lan", "wan"]
    assert "own_mac" not in imported({"keepalived.conf": instance(more=" use_vmac")}).text


def test_devices_may_have_other_names_on_the_other_node(imported):
    other = GW2.replace("eth0", "ens3").replace("eth1", "ens4")
    found = cluster(imported({"gw1.conf": GW1, "gw2.conf": other, "c": SYNC1}))
    assert found.nodes["gw1"].segments["lan"].device == "eth1"
    assert found.nodes["gw2"].segments["lan"].device == "ens4"


def test_links_of_both_ends_and_of_several_cables(imported):
    one = """
Sync { Multicast { IPv4_address 225.0.0.50 Group 3780 IPv4_interface 10.1.0.1 Interface eth2 }
       Multicast Default { IPv4_address 225.0.0.51 Group 3781 IPv4_interface 10.2.0.1
                           Interface eth3 } }
"""
    other = one.replace(".0.1 ", ".0.2 ").replace(".0.1\n", ".0.2\n")
    files = {"gw1.conf": GW1, "gw2.conf": GW2, "gw1-sync.conf": one, "gw2-sync.conf": other}
    made = cluster(imported(files))
    links = {n: {k: str(v.address) for k, v in c.links.items()} for n, c in made.nodes.items()}
    assert links == {
        "gw1": {"sync0": "10.2.0.1/24", "sync1": "10.1.0.1/24"},
        "gw2": {"sync0": "10.2.0.2/24", "sync1": "10.1.0.2/24"},
    }
    assert made.sync.transport == "auto"


def test_setup_can_fit_the_file_to_a_node_with_other_devices(imported):
    sync = SYNC1.replace("10.99.0.0/29", "::1")
    made = imported({"gw1.conf": GW1, "gw2.conf": GW2, "c.conf": sync})
    assert "# /24 is a guess" in made.text
    has = {"ens1": "192.0.2.2/24", "ens2": "198.51.100.2/24", "ens3": "10.99.0.2/24"}
    devices = [FoundDevice(device, (ip_interface(address),)) for device, address in has.items()]
    text, said = adapt_cluster(made.text, "gw2", devices)
    assert len(said) == 3
    assert "sync0: {device: ens3, address: 10.99.0.2/24}" in text


def test_a_link_that_may_be_the_other_nodes_is_asked_about(imported):
    one, two = (re.sub(r"unicast_src_ip .*", "", text) for text in (GW1, GW2))
    sync = SYNC1.replace("192.0.2.1", "192.0.2.9")
    assert (
        imported({"a": one, "b": two, "c": sync}).text.count("check that it is this node's") == 2
    )
    assert "check that it is" not in imported({"gw1/a": one, "gw2/a": two, "gw2/c": sync}).text
    assert "check that it is" not in imported(PAIR).text


def test_a_link_on_a_segments_device_is_to_fill_in(imported):
    made = imported({"keepalived.conf": GW1, "c.conf": SYNC1.replace("eth2", "eth1")})
    assert "sync0: {device: FILL-IN/device, address: FILL-IN/24}" in made.text


@pytest.mark.parametrize("name", ['"a: b # c"', '"- x\\n  y: z"', "'{[&*!|>%@`'", '"\\xff\\001"'])
def test_any_name_of_an_instance_stays_text(imported, name):
    made = imported({"keepalived.conf": instance(name)})
    assert vips(made) == {"eth0": ["192.0.2.10"]}


def test_includes_are_read_beside_the_file(imported):
    files = {
        "keepalived.conf": "include conf.d/*.conf\ninclude conf.d/{x,y}\ninclude conf.d/none-*\n",
        "conf.d/b.conf": instance("VI_B", "192.0.2.11") + "include a.txt\n",
        "conf.d/a.txt": instance("VI_A", "192.0.2.12"),
        "conf.d/x": instance("VI_X", "192.0.2.13"),
    }
    made = imported(files)
    assert vips(made) == {"eth0": ["192.0.2.11", "192.0.2.12", "192.0.2.13"]}


def test_an_include_that_cannot_be_read_is_named(imported):
    made = imported({"keepalived.conf": instance() + "include missing.conf\ninclude /dev/zero\n"})
    rows = {row.what: row.why for row in made.left_out}
    assert "no such file" in rows["include missing.conf"]
    assert "device" in rows["include /dev/zero"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become somebody else")
def test_an_include_is_read_with_the_users_rights(imported, tmp_path):
    folder = tmp_path / "conf.d"
    folder.mkdir()
    (folder / "secret").write_text("s3cret")
    (folder / "secret").chmod(0o600)
    for place in (tmp_path, *tmp_path.parents):
        if place.stat().st_mode & 0o77 == 0:
            place.chmod(0o711)
    files = {"keepalived.conf": instance() + "include conf.d/secret\n"}
    imported(files)
    os.seteuid(65534)
    try:
        made = import_files([tmp_path / "keepalived.conf"], NOWHERE)
    finally:
        os.seteuid(0)
    assert any("Permission denied" in row.why for row in made.left_out)
    assert "s3cret" not in repr(made)


@pytest.mark.system
@pytest.mark.parametrize(
    ("files", "words"),
    [
        ({"k.conf": "include k.conf\n"}, r"includes itself: .*k\.conf -> .*k\.conf \(k\.conf:1\)"),
        ({"k.conf": "include conf.d/a\n", "conf.d/a": "include ../k.conf"}, r"k\.conf -> .*/a ->"),
        ({"k.conf": "#\n" * (sources.BYTES_MAX // 2 + 1)}, "larger than 4 MiB"),
        ({"k.conf": "include conf.d/*\n", **{f"conf.d/{n}": "#" * (1 << 20) for n in range(5)}},
         "larger than 4 MiB with its includes"),
        ({"k.conf": "include conf.d/0\n",
          **{f"conf.d/{n}": f"include {n + 1}\n" for n in range(20)}}, "more than 16 deep"),
        ({"k.conf": "$A=$A$A \n$A=${A}${A}\nvrrp_instance $A {\n"}, "are circular"),
        ({"k.conf": "vrrp_instance {\n" + "a {\n" * 40}, "deeper than 32"),
        ({"k.conf": "~SEQ(A,1,9999) ~SEQ(B,1,9999) $A\n"}, "more than 200000 lines|too much"),
        ({"k.conf": "server { listen 80; }\n"}, "neither a keepalived.conf nor"),
        ({"k.conf": "\n"}, "is empty"),
    ],
)  # fmt: skip
def test_what_cannot_be_read_is_refused_with_the_reason(imported, files, words):
    with pytest.raises(ConfigError, match=words):
        imported(files)


def test_files_without_a_vip_are_refused(imported):
    for text in (SYNC1, "virtual_server 192.0.2.1 80 {\n}\n", instance(vips="")):
        with pytest.raises(RefusedError, match="no vrrp_instance with a virtual_ipaddress"):
            imported({"a.conf": text})


def run(capsys, *words):
    with pytest.raises(SystemExit) as ended:
        main(["import", *map(str, words)])
    said = capsys.readouterr()
    return ended.value.code, said.out, said.err


@pytest.fixture
def files(tmp_path):
    for name, text in PAIR.items():
        (tmp_path / name).write_text(text)
    return [tmp_path / name for name in PAIR]


def test_the_file_goes_to_standard_output_and_words_to_standard_error(capsys, files):
    code, out, err = run(capsys, *files)
    assert code == 0
    assert validate(parse_document("x", out), ClusterConfig).name == "firewall"
    assert re.search(r"gw1\.conf:\d+ \S+gw2\.conf:\d+: left out: authentication: ", err)
    assert "instead: `hafwctl key init`" in err


@pytest.mark.parametrize("fmt", ["pretty", "json"])
def test_lost_settings_are_in_the_file_and_in_the_last_message(capsys, files, tmp_path, fmt):
    output = tmp_path / "cluster.yaml"
    code, _, err = run(capsys, *files, "--output", output, "--format", fmt)
    assert code == 0
    assert "INCOMPLETE" in err.splitlines()[-1]
    assert re.search(r"(?m)^# .*left out: authentication: ", output.read_text())


def test_a_file_that_exists_is_replaced_only_if_asked(capsys, files, tmp_path):
    output = tmp_path / "cluster.yaml"
    assert run(capsys, *files, "--output", output)[:2] == (0, "")
    output.write_text("mine")
    code, _, err = run(capsys, *files, "--output", output)
    assert (code, output.read_text()) == (1, "mine")
    assert "--force" in err
    assert run(capsys, *files, "--output", output, "--force")[0] == 0
    assert output.read_text() != "mine"


def test_a_write_that_fails_halfway_keeps_the_old_file(capsys, files, tmp_path):
    output = tmp_path / "cluster.yaml"
    output.write_text("mine")
    run(capsys, *files)  # Python must not write bytecode under the limit.
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100, hard))
    try:
        code, _, err = run(capsys, *files, "--output", output, "--force")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert (code, output.read_text()) == (1, "mine")
    assert f"cannot write {output}" in err


def test_an_imported_cluster_has_the_settings_of_a_new_one(imported):
    config = validate(parse_document("x", imported(PAIR).text), ClusterConfig)
    assert config.runs_self_test


def test_programs_get_the_list(capsys, files):
    code, out, _ = run(capsys, *files, "--json")
    rows = json.loads(out)
    assert code == 0
    assert list(rows[0]) == ["file", "line", "left_out", "why", "instead"]
    assert any(row["left_out"] == "virtual_router_id 52" for row in rows)


def test_wrong_usage_and_a_missing_file(capsys, tmp_path):
    assert run(capsys)[0] == 2
    code, out, err = run(capsys, tmp_path / "none.conf")
    assert (code, out) == (1, "")
    assert "none.conf: cannot be read: No such file" in err
