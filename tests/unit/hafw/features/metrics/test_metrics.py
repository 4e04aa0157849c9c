"""Test the names, values and formats of metrics, and check the alert rules with promtool."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from hafw.base.conditions import fitness, neighbours
from hafw.base.conditions.model import Need
from hafw.base.errors import ConfigError
from hafw.base.needs import NeedEvidence
from hafw.config.listeners import listen_addresses
from hafw.config.load import load_cluster
from hafw.features.metrics.alerts import ALERTS, rule_file
from hafw.features.metrics.catalogue import METRICS, exposition, metric_tables, samples_of
from hafw.features.metrics.components import plaintext
from hafw.features.metrics.dashboard import dashboard
from hafw.node.poller import status_fingerprint
from hafw.status.rows import build_tables
from tests.support.node_facts import CONFIG, ROOT, facts, leased, syncd
from tests.support.status_faults import Cluster

PROMTOOL = Path(sys.prefix) / "prometheus/usr/bin/promtool"
ODD = ['a "b" \\ %s {c}\nü', "a.b", "a b", "a_b", "../x"]
RULES = {"rules": [{"section": "rules", "rule": name, "packets": 1} for name in ODD]}


def page(node, **more):
    tables = metric_tables(build_tables(CONFIG, node)) | more
    return exposition("lab", node.node, samples_of(tables))


def figures(node):
    text = re.sub(r'cluster="lab",node="\w+",?|hafw_|"', "", page(node))
    return dict(line.rsplit(" ", 1) for line in text.splitlines() if line[0] != "#")


def promtool(*arguments, given=None):
    done = subprocess.run([PROMTOOL, *arguments], input=given, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_alerts_use_only_metrics_that_exist():
    assert set(re.findall(r"hafw_\w+", rule_file())) <= {metric.name for metric in METRICS}


def test_figures_are_those_of_the_status_and_the_unknown_has_none():
    node = facts("gw1", active=True)
    said = replace(node.leased, unfit=["no route for 3 s"], counters={"bad_tag": 2, "x": 5})
    assert figures(replace(node, leased=said)).items() >= {
        "lease_left_seconds{group=main}": "0.08", "group_active{group=main}": "1", "fit{}": "0",
        "unfit{reason=no route for # s}": "1", "sync_lag_datagrams{peer=gw2}": "2",
        "datagrams_refused_total{daemon=leased}": "2", "problems{severity=failure}": "1",
        "conditions{code=unclassified,severity=failure}": "1",
    }.items()  # fmt: skip
    assert "group_held{group=main}" not in figures(replace(node, leased=None))
    assert not {"fit{}", "group_active{group=main}"} & figures(facts("wit")).keys()


def test_the_verdict_has_a_series_for_each_need_and_family():
    cluster = Cluster().unfit("gw1", fitness.FORWARDING_OFF(ipv6=True))
    found = figures(cluster.nodes["gw1"])
    assert found["hosts_online{need=router,family=4}"] == "1"
    assert found["hosts_online{need=router,family=6}"] == "0"
    assert found["hosts_unknown{need=router,family=4}"] == "0"
    silent = NeedEvidence(Need.ROUTER, neighbours.HOSTS_SILENT(segment="lan"), segment="lan")
    found = figures(Cluster().set("gw1", evidence=[silent]).nodes["gw1"])
    assert found["hosts_unknown{need=router,family=4}"] == "1"
    assert "hosts_online{need=router,family=4}" not in found


def test_relay_metrics_exist_only_on_a_gateway_with_a_relay():
    expected = {"relay_sent_packets_total{}": "3", "relay_received_packets_total{}": "4"}
    routed = replace(facts("gw1"), counters={"relay_sent": 3, "relay_received": 4})
    assert figures(routed).items() >= expected.items()
    assert not figures(facts("gw1")).keys() & expected.keys()


def test_what_people_write_stays_a_label_and_a_word():
    promtool("check", "metrics", given=page(facts("gw1"), **RULES))
    lines = plaintext("p", samples_of(RULES), 7.5).decode("ascii").splitlines()
    assert len(set(lines)) == len(ODD)
    assert all(re.fullmatch(r"p\.rule_packets_total\.rules\.[\w-]+ 1 7", line) for line in lines)


MOVED = [("group_active", "gw1", "1x15 0x5"), ("group_active", "gw2", "0x14 1x6")]
FAULTS = {
    "": [],
    "Outage": [("hosts_online", "", "0x20")],
    "NobodyActive": [("group_(held|active)", "", "0x20")],
    "TwoActive": [("group_active", "", "1x20")],
    "NodeNotScraped": [("", "gw2", "stale"), ("node_info", "gw2", "1x5 stale")],
    "DaemonDown": [("daemon_up", "gw2", "0x20")],
    "PeerSilent": [("(peer|link)_up", "gw1", "0x20")],
    "LinkDown": [("link_up", "gw1", "0x20")],
    "Unfit": [("unfit", "gw1", "1x20")],
    "NotSynced": [("synced", "gw2", "0x20")],
    "SyncBehind": [("sync_lag", "gw2", "5000x20")],
    "FlowsDiffer": [("sync_clean", "gw2", "0+60x20")],
    "GroupMoved": MOVED,
    "LeaseLoopLate": [("loop_delay_max", "gw1", "0.05x20")],
    "TableFilling": [("conntrack_entries{", "gw1", "90x20")],
    "TableRefuses": [("replicas_refused", "gw2", "0x17 1x3")],
    "DatagramsRefused": [("datagrams_refused", "gw1", "0+60x20")],
    "AccountingMisses": [("accounting_missed", "gw1", "0x17 1x3")],
    "Problem": [("conditions.*gate_unreadable", "wit", "1x20")],
    "EditNotApplied": [("conditions.*service_file_edited", "gw1", "1x70")],
}


def test_each_alert_fires_for_its_fault_alone(tmp_path):
    assert {f"Hafw{name}" for name in FAULTS if name} == {alert.name for alert in ALERTS}
    more = {
        "unfit": [{"reason": "why", "one": 0}], "conntrack": [{"count": 9, "max": 100}],
        "sync": [{"group": "main", "synced": True, "clean_s": 1}],
        "lease": [{"lease_ms": 100, "loop_max_ms": 2}],
    }  # fmt: skip
    nodes = [facts("gw1", active=True), facts("gw2"), facts("wit")]
    text = "".join(page(replace(at, counters={"accounting_gaps": 0}), **more) for at in nodes)
    well = dict(f"{line}x20".rsplit(" ", 1) for line in text.splitlines() if line[0] != "#")
    for code, node in (("gate_unreadable", "wit"), ("service_file_edited", "gw1")):
        well[f'hafw_conditions{{cluster="lab",code="{code}",node="{node}"}}'] = "0x20"
    fired = 'group by (alertname) (max_over_time(ALERTS{alertstate="firing"}[%s]))'
    tests = []
    for name, changes in FAULTS.items():
        minutes = 70 if name == "EditNotApplied" else 20
        series = {key: values.replace("x20", f"x{minutes}") for key, values in well.items()}
        for metric, node, values in changes:
            series |= {
                key: values for key in well if re.match(f'hafw_{metric}.*node="{node}', key)
            }
        wanted = [{"labels": f'{{alertname="Hafw{name}"}}', "value": 1}] if name else []
        tests.append({
            "interval": "1m",
            "input_series": [{"series": key, "values": of} for key, of in series.items()],
            "promql_expr_test": [
                {"expr": fired % f"{minutes}m", "eval_time": f"{minutes}m", "exp_samples": wanted}
            ],
        })  # fmt: skip
    (tmp_path / "hafw.yml").write_text(rule_file())
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": ["hafw.yml"], "tests": tests}))
    promtool("test", "rules", tmp_path / "test.yml")


def test_the_dashboard_shows_an_outage_and_two_masters_in_red(tmp_path):
    panel = dashboard()["panels"][0]
    steps = panel["fieldConfig"]["defaults"]["thresholds"]["steps"]
    assert [(s["value"], s["color"]) for s in steps] == [(None, "red"), (1, "green"), (2, "red")]
    given = [
        {"series": f'hafw_group_active{{cluster="$cluster",group="g",node="{node}"}}', "values": v}
        for node, v in (("a", "1 0 1"), ("b", "0 0 1"))
    ]
    asked = [
        {"expr": panel["targets"][0]["expr"], "eval_time": f"{minute}m",
         "exp_samples": [{"labels": f'{{group="g",node="{n}"}}', "value": count} for n in nodes]}
        for minute, (nodes, count) in enumerate([(["a"], 1), (["nobody"], 0), (["a", "b"], 2)])
    ]  # fmt: skip
    tests = [{"interval": "1m", "input_series": given, "promql_expr_test": asked}]
    (tmp_path / "test.yml").write_text(json.dumps({"tests": tests}))
    promtool("test", "rules", tmp_path / "test.yml")


def cluster(folder, more):
    (folder / "c.yaml").write_text((ROOT / "hafw/lab/cluster.yaml").read_text() + more)
    return load_cluster(folder / "c.yaml")


@pytest.mark.parametrize(
    ("more", "addresses"),
    [
        ("", ["127.0.0.1", "::1"]),
        ("metrics: {listen: []}", []),
        ("metrics: {listen: [lan, sync0]}", ["192.0.2.1", "2001:db8:1::1", "203.0.113.1"]),
        ("metrics: {listen: [lan, 0.0.0.0]}", ["0.0.0.0", "2001:db8:1::1"]),
        ("raft: {port: 7414}", []),
    ],
)
def test_where_it_listens(tmp_path, more, addresses):
    assert listen_addresses(cluster(tmp_path, more), "gw1") == addresses


@pytest.mark.parametrize(
    ("section", "words"),
    [
        ("listen: ['127.0.0.1:80']", "or one of lan, sync0"),
        ("port: 7412", "is already"),
        ("graphite: {host: 'a:2003'}", "without a port"),
        ("graphite: {host: a..b}", "must be a name"),
    ],
)
def test_slips_are_refused(tmp_path, section, words):
    with pytest.raises(ConfigError, match=words):
        cluster(tmp_path, f"metrics: {{{section}}}")


def test_a_file_without_the_section_says_what_it_said():
    assert "metrics" not in CONFIG.model_dump()


def test_a_node_is_judged_anew_for_news_and_not_for_counts():
    calm = leased("gw1")
    assert status_fingerprint(calm) == status_fingerprint(
        replace(calm, now_ns=5, counters={"sent": 9})
    )
    for news in (
        replace(calm, unfit=["x"]),
        replace(calm, alarms=["x"]),
        leased("gw1", holder=""),
    ):
        assert status_fingerprint(calm) != status_fingerprint(news)
    assert status_fingerprint(syncd("gw2")) != status_fingerprint(syncd("gw2", synced=False))
