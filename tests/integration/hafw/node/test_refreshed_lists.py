"""Test lists with a URL or host names in a lab, whose server runs the feed and the DNS."""

from contextlib import contextmanager
from pathlib import Path

import pytest

from hafw.kernel import netns
from hafw.lab.files import lab_directory
from tests.integration.hafw.node.test_generations import Cluster, policy
from tests.support.list_servers import FeedServer, NameServer, serving
from tests.support.own_lab import own_lab
from tests.support.waiting import wait_20s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("lab_alone")]
SLOW = "lease: {heartbeat_ms: 100, lease_ms: 1000}"
SERVER, SERVER6 = "198.51.100.10", "2001:db8:2::10"
OWN = {"gw1": "198.51.100.1", "gw2": "198.51.100.2"}
URL = f'"http://me:s3cret@{SERVER}:8000/s3cret"'
OLD, NEW = ["198.18.0.1", "2001:db8:66::1"], ["198.18.0.9", "2001:db8:66::9"]


def logs():
    files = lab_directory().glob("*.hafwd.log")
    return "\n".join(f"{file}:\n{file.read_text(errors='replace')}" for file in files)


@contextmanager
def lab_with_feed(directory):
    with own_lab(directory, SLOW, policy("first")) as lab:
        with netns.entered(netns.path_of("hafw-server")):
            feed, dns = FeedServer(SERVER, 8000), NameServer(SERVER)
        cluster = Cluster(lab, directory)
        with serving(feed), dns:
            try:
                yield cluster, feed, dns
            except Exception as error:
                error.add_note(f"{logs()}\n{dns.queries}\n{[one[:2] for one in feed.requests]}")
                raise


@pytest.fixture
def _own_resolver():
    """Make the lab's server the resolver. Only tests/world has an /etc that may be changed."""
    if not Path("/run/world/etc").is_dir():
        pytest.fail("run this test through tests/world")
    file = Path("/etc/resolv.conf")
    before = file.read_text()
    file.write_text(f"nameserver {SERVER}\nsearch corp.test\noptions attempts:1\n")
    file.chmod(0o644)
    yield
    file.write_text(before)


def has(cluster, name, addresses, nodes=("gw1", "gw2")):
    """Return whether the kernels list the addresses: {True} or {False} if they agree."""
    return {cluster.lists(node, address, name) for node in nodes for address in addresses}


def codes(cluster, node):
    return {row["code"] for row in cluster.type(node, "status --json", None)["problems"]}


@pytest.mark.usefixtures("_own_resolver")
def test_a_feed_and_a_host_name_reach_all_gateways_and_outlast_their_servers(tmp_path):
    with lab_with_feed(tmp_path) as (cluster, feed, dns):
        active, backup = cluster.active(), cluster.backup()
        feed.pages["/s3cret"] = "\n".join([*OLD, "192.0.2.0/24"])
        dns.names = {"a.example.test": [SERVER, SERVER6], "a.example.test.corp.test": OLD}
        lists = f"  feed: {{url: {URL}}}\n  named: {{hosts: [a.example.test], refresh_s: 5}}\n"
        file = cluster.file("lists", lists, "  - {destination: named, action: drop}\n")
        missing = f"  gone: {{url: 'http://{SERVER}:8000/gone'}}\n"
        unfetchable = cluster.file("gone", missing, "  - {source: gone, action: drop}\n")
        assert "cannot be fetched" in cluster.type(backup, f"config apply {unfetchable}", 1)
        late = "  - {from: lan, action: accept}\n  - {from: lan, tcp: 25, action: drop}\n"
        shadowed = cluster.file("shadowed", "", late)
        assert "move rules.2" in cluster.type(backup, f"config apply {shadowed}", 1)
        feed.requests.clear()

        cluster.type(backup, f"config apply {file}")
        assert has(cluster, "named", [SERVER, SERVER6]) == {True}
        wait_for("the feed, which no rule uses", lambda: has(cluster, "feed", OLD) == {True})
        assert has(cluster, "feed", ["192.0.2.10"]) == {False}
        assert not cluster.pings(SERVER)
        assert [client for client, *_ in feed.requests] == [OWN[active]]

        dns.names["a.example.test"] = None
        feed.pages["/s3cret"] = "\n".join(NEW)
        assert cluster.type(backup, "set refresh feed --json")["changed"]
        assert (has(cluster, "feed", OLD), has(cluster, "feed", NEW)) == ({False}, {True})
        feed.pages["/s3cret"] = ""
        said = cluster.type(backup, "set refresh feed", 1)
        said += cluster.type(backup, "set add feed 198.18.0.77", 1)
        rows = {row["list"]: row for row in cluster.type(backup, "set list --json")}
        assert (rows["feed"]["entries"], rows["feed"]["by"]) == (2, active)
        assert rows["feed"]["source"] == f"http://{SERVER}:8000/..."
        assert rows["feed"]["age_s"] < 600

        wait_for("the warning", lambda: "list_refresh_failed" in codes(cluster, "wit"))
        assert has(cluster, "named", [SERVER, SERVER6]) == {True}
        assert "a.example.test.corp.test" not in {name for _, name in dns.queries}
        assert "s3cret" not in said + str(rows) + logs()
        assert "list_refreshed" in logs()


@pytest.mark.long
def test_a_feed_survives_an_apply_a_failover_a_reboot_and_closed_output_rules(tmp_path):
    with lab_with_feed(tmp_path) as (cluster, feed, _):
        active, backup = cluster.active(), cluster.backup()
        no_route = ("ip", "route", "add", "unreachable", SERVER)
        assert cluster.execute(backup, *no_route)[0] == 0
        feed.pages["/s3cret"] = "\n".join(OLD)
        lists = f"  feed: {{url: {URL}, refresh_s: 5}}\n"
        rule = "  - {destination: feed, action: drop, comment: by the feed}\n"
        cluster.type(active, f"config apply {cluster.file('open', lists, rule)}")
        wait_for(
            "a conditional request", lambda: any(h["If-None-Match"] for *_, h in feed.requests)
        )
        assert has(cluster, "feed", OLD) == {True}
        assert not {code for code in codes(cluster, backup) if code.startswith("list_")}
        assert (
            cluster.execute(backup, "ip", "route", "add", "default", "via", "198.51.100.20")[0]
            == 0
        )
        assert "by the feed" in cluster.type(backup, f"trace udp 192.0.2.10 {OLD[0]}:9", None)

        closed = cluster.file("closed", lists, "  - {from: self, tcp: 8000, action: reject}\n")
        assert "refresh list feed" in cluster.type(active, f"config apply --force {closed}")
        wait_for("the warning", lambda: "list_refresh_failed" in codes(cluster, backup))
        assert has(cluster, "feed", OLD) == {True}
        cluster.type(active, "config rollback")

        cluster.lab.power_off(active)
        assert cluster.execute(backup, "ip", "route", "del", *no_route[3:])[0] == 0
        feed.pages["/s3cret"] = "\n".join(NEW)
        wait_for("the new feed", lambda: has(cluster, "feed", NEW, [backup]) == {True})
        feed.pages.clear()
        cluster.lab.start(active)
        wait_for("the other gateway", lambda: has(cluster, "feed", NEW) == {True})
        assert has(cluster, "feed", OLD) == {False}

        for node in (active, backup):
            cluster.lab.power_off(node)
        cluster.lab.start(active)
        wait_for("a boot alone", lambda: has(cluster, "feed", NEW, [active]) == {True})
