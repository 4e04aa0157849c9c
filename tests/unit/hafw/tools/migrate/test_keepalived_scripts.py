"""Test how `hafwctl import` converts scripts, tracked interfaces, routes and preemption."""

import subprocess

import pytest

from hafw.cli.main import main
from hafw.config.document import parse_document, validate
from hafw.config.health_checks import CHECKS_MAX
from hafw.config.model import ClusterConfig
from hafw.tools.migrate.keepalived.importer import import_files
from hafw.tools.migrate.keepalived.local_host import LocalHost
from tests.support.keepalived_pair import SCRIPTED, SYNC1


def changed(text, changes):
    for old, new in changes.items():
        assert old in text
        text = text.replace(old, new)
    return text


@pytest.fixture
def imported(tmp_path):
    """Return a function that imports `SCRIPTED` on two nodes, with changes to both or to gw2's."""

    def run(both=None, second=None):
        first = changed(SCRIPTED, both or {})
        swapped = {"src_ip 192.0.2.1": "src_ip 192.0.2.2", "  192.0.2.2\n": "  192.0.2.1\n"}
        other = changed(first, swapped | {"priority 150": "priority 100"} | (second or {}))
        files = {"gw1.conf": first, "gw2.conf": other, "sync.conf": SYNC1}
        for name, text in files.items():
            (tmp_path / name).write_text(text)
        made = import_files([tmp_path / name for name in files], LocalHost("elsewhere"))
        document = parse_document("cluster.yaml", made.text)
        validate(document, ClusterConfig)
        left = {row.what for row in made.left_out if not row.file.endswith("sync.conf")}
        return document.value, left - {"enable_script_security"}

    return run


def test_everything_is_converted_and_only_real_differences_are_reported(imported):
    made, left = imported()
    assert made["checks"] == {
        "eth1": {"interface": {"device": "eth1"}},
        "chk-proxy": {
            "command": {"run": "/bin/sh -c 'test -e /run/proxy || exit 1'", "user": "root"},
            "interval_ms": 2000, "timeout_ms": 2000, "fall": 3, "rise": 1,
        },
        "chk-far": {
            "command": {"run": "/bin/ping -c 1 198.18.0.1", "user": "nobody"},
            "interval_ms": 1000, "timeout_ms": 3000, "fall": 1, "rise": 1, "weight": 99,
        },
    }  # fmt: skip
    group = made["groups"]["main"]
    assert group["preempt_after_s"] == 30
    assert group["routes"] == [
        {"to": "0.0.0.0/0", "via": "192.0.2.254", "device": "wan", "metric": 5},
        {"to": "198.18.1.0/24", "via": "192.0.2.7", "source": "192.0.2.10", "table": 7},
        {"to": "2001:db8:9::/48", "via": "fe80::1", "device": "wan"},
        {"to": "198.18.2.0/24"},
    ]
    assert group["on_role"] == [
        {"run": "/bin/echo 'two words' '*'", "when": "active"},
        {"run": "/bin/true", "when": "backup", "user": "nobody"},
        {"run": "/bin/echo any INSTANCE VI_WAN MASTER", "when": "active", "user": "nobody"},
        {"run": "/bin/echo any INSTANCE VI_WAN BACKUP", "when": "backup", "user": "nobody"},
    ]
    assert left == {"the effect of the weight of chk_far", "some arguments of notify"}


def test_what_differs_between_the_nodes_stays_with_its_node(imported):
    made, left = imported(second={"/run/proxy": "/run/other", "two words": "😀", ".7 ": ".8 "})
    nodes = {name: check.get("nodes") for name, check in made["checks"].items()}
    assert nodes == {"eth1": None, "chk-proxy": ["gw1"], "chk-far": None, "chk-proxy2": ["gw2"]}
    group = made["groups"]["main"]
    runs = [at["run"] for at in group["on_role"] if at["when"] == "active" and "user" not in at]
    for node, printed in (("gw1", "two words *\n"), ("gw2", "😀 *\n")):
        command = ["sh", "-ec", "\n".join(runs)]
        assert subprocess.check_output(command, env={"HAFW_NODE": node}).decode() == printed
    assert len(group["routes"]) == 3
    assert "virtual_routes" in left


def test_a_reversed_script_fails_when_it_succeeds(imported):
    made, _ = imported({"        chk_proxy\n": "chk_proxy weight 0 reverse\n"})
    check = made["checks"]["chk-proxy"]
    assert (check["command"]["run"][:2], check["fall"], check["rise"]) == ("! ", 1, 3)


LAN = "vrrp_instance VI_LAN {\ninterface eth0\nvirtual_router_id 52\npriority 150\n%s\n"
LAN += "virtual_ipaddress {\n192.0.2.11/24\n}\n}\n%s\nglobal_defs"
SYNC_GROUP = "vrrp_sync_group G {\ngroup {\nVI_WAN\nVI_LAN\n}\nnotify /bin/all\n%s}"


@pytest.mark.parametrize(("flag", "weight"), [("", 0), ("sync_group_tracking_weight\n", 99)])
def test_a_sync_group_notifies_once_and_ignores_its_members_weights(imported, flag, weight):
    made, left = imported({"global_defs": LAN % ("", SYNC_GROUP % flag)})
    assert made["checks"]["chk-far"]["weight"] == weight
    runs = [command["run"] for command in made["groups"]["main"]["on_role"]]
    assert runs.count("/bin/all GROUP G MASTER") == 1
    assert {"virtual_router_id 51", "virtual_router_id 52"} - left == {
        f"virtual_router_id {made['groups']['main']['vrid']}"
    }


@pytest.mark.parametrize(
    ("both", "second", "after_s", "is_reported"),
    [
        ({"preempt_delay 30": ""}, {}, 1, False),
        ({"preempt_delay 30": "nopreempt"}, {}, None, False),
        ({"preempt_delay 30": "nopreempt\nstate MASTER"}, {}, 1, False),
        ({}, {"preempt_delay 30": "nopreempt"}, 30, False),
        ({}, {"priority 100": "priority 150"}, None, False),
        ({"global_defs": LAN % ("nopreempt", "")}, {}, None, True),
    ],
)
def test_a_group_fails_back_if_its_preferred_node_did(
    imported, both, second, after_s, is_reported
):
    made, left = imported(both, second)
    assert made["groups"]["main"].get("preempt_after_s") == after_s
    assert ("preempt" in left) == is_reported


MANY = "".join(f"dummy{number}\n" for number in range(CHECKS_MAX))
ROUTE = "blackhole 198.18.2.0/24"


@pytest.mark.parametrize(
    ("old", "new", "what"),
    [
        ("/bin/true", '"/bin/true && /bin/false"', "notify_backup"),
        ("/bin/true", '"/bin/echo \\n"', "notify_backup"),
        ("/bin/true", "/bin/true " + "u" * 33, "notify_backup"),
        ("/bin/true", "/bin/true root adm", "the group of a script"),
        ("script_user nobody", "", "the default user keepalived_script"),
        ("-c 1 198.18.0.1", "-c 1 $TARGET_OF_A_SHELL", "vrrp_script chk_far"),
        ("timeout 3", "timeout 99999", "the tracking of chk_far"),
        ("timeout 3", "later 3", "later"),
        ("        chk_far\n", "", "vrrp_script chk_far"),
        ("        chk_far\n", "chk_far\nchk_none\n", "track_script"),
        ("        eth1\n", MANY, "the tracking of chk_proxy"),
        (ROUTE, "198.18.2.0/24 via 192.0.2.7 or 192.0.2.8", "virtual_routes"),
        (ROUTE, "198.18.2.0/24 via 192.0.2.7 mtu 1400", "virtual_routes"),
        (ROUTE, "198.18.2.0/24 via 192.0.2.7 table isp", "virtual_routes"),
        (ROUTE, "prohibit 198.18.2.0/24", "virtual_routes"),
        (ROUTE, "192.0.2.0/24 dev eth0", "virtual_routes"),
        (ROUTE, "default via 192.0.2.253 metric 5", "virtual_routes"),
        (
            "global_defs",
            "vrrp_instance X {\nvirtual_router_id 9\n}\nglobal_defs",
            "vrrp_instance X",
        ),
    ],
)
def test_what_cannot_be_converted_is_reported(imported, old, new, what):
    assert what in imported({old: new})[1] - imported()[1]


def test_a_file_with_commands_is_private(tmp_path):
    (tmp_path / "keepalived.conf").write_text(SCRIPTED)
    with pytest.raises(SystemExit):
        main(["import", f"{tmp_path}/keepalived.conf", "--output", f"{tmp_path}/cluster.yaml"])
    assert (tmp_path / "cluster.yaml").stat().st_mode & 0o777 == 0o600
