"""Test which entries of a real conntrack table a change ends or breaks, without daemons."""

from contextlib import closing, nullcontext
from dataclasses import replace
from ipaddress import ip_address

import pytest

from hafw.base.flow import AF_INET, SENTINELS, FlowEntry
from hafw.base.paths import NodePaths
from hafw.config.load import load_cluster
from hafw.features.operations import flush
from hafw.features.operations.flush import Change, FlowSource
from hafw.kernel.netns import entered
from hafw.ledger.files import LISTS, SOURCES, PolicyStore, encode_with_checksum
from hafw.lists.refreshes import HostRecord, RefreshRecord, StoredRefreshes, set_names
from hafw.lists.spans import FORMER, REVOKED, spans_of
from hafw.policy.sets.kernel_sets import StoredLists
from hafw.policy.trace.changed import PolicyVersion
from sync.conntrack.table import LocalConntrackTable
from tests.support.network import inside, ip
from tests.support.policy_namespaces import INNER, LAB, SERVER, VIP_WAN

pytestmark = [pytest.mark.integration, pytest.mark.gate("policy"), pytest.mark.early]
FAMILIES = pytest.mark.parametrize("family", [4, 6])
CLUSTER = (LAB / "cluster.yaml").read_text()
HEAD = "zones: {lan: [lan], wan: [wan]}\n"
NAT = "nat: {masquerade: [{from: lan, to: wan}]}\n"
OPEN = NAT + "rules: [{from: any, to: any, action: accept}]\n"


class Gateway:
    """A gateway with open TCP connections, which are known by their destination ports."""

    def __init__(self, site):
        self.site = site

    def load(self, policy, cluster=CLUSTER):
        self.old = self.version("old", policy, cluster)
        self.site.cluster = self.site.run_root / "old-cluster.yaml"
        result = self.site.apply(self.old.file)
        assert result.ok, result.error

    def version(self, name, policy, cluster):
        files = [self.site.run_root / f"{name}-{kind}.yaml" for kind in ("policy", "cluster")]
        files[0].write_text(HEAD + policy)
        files[1].write_text(cluster)
        return PolicyVersion(files[0], load_cluster(files[1]))

    def connect(self, family, *ports):
        for port in ports:
            self.site.listen(self.site.server, family, port)
            self.site.connect(self.site.client, family, SERVER[family], port)

    def own_table(self, text):
        file = self.site.run_root / "own.nft"
        file.write_text(text)
        self.site.nft(f"-f {file}")

    def losses(self, policy, cluster=CLUSTER, *, addresses=None):
        """Return why a change ends flows, and why it strands flows, each by port."""
        new = self.version("new", policy, cluster)
        change = Change([] if addresses else [self.old], new, addresses or {})
        with entered(self.site.gateway), closing(LocalConntrackTable()) as table:
            source = FlowSource("gw1", table, lambda _: True)
            ended = change.judge(self.old.cluster, NodePaths("gw1"), source).changed
            stranded = change.stranded(self.old.cluster, source)
        return [
            {entry.key.orig.dport: why for entry, why in found.items() if entry.tcp}
            for found in (ended, stranded)
        ]

    def ended(self, policy, **options):
        return set(self.losses(policy, **options)[0])


@pytest.fixture
def gateway(site, monkeypatch, tmp_path):
    monkeypatch.setenv("HAFW_LIB_ROOT", str(tmp_path))
    monkeypatch.setattr(flush, "node_namespace", lambda *_: nullcontext())
    yield Gateway(site)
    site.close_sockets()
    site.nft("flush ruleset")
    inside(site.gateway, "conntrack", "-F")


def rules(*entries):
    return NAT + "rules:\n" + "".join(f"  - {{from: lan, to: wan, {rest}}}\n" for rest in entries)


@FAMILIES
@pytest.mark.parametrize(
    ("statement", "condition"),
    [
        ("ct mark set ct mark and 0xffff0000 or 9", "mark: 9"),
        ("meta mark set 0x70000", 'nft: "meta mark 0x70000"'),
        ("ct label set 3", 'nft: "ct label 3"'),
    ],
)
def test_the_marks_of_another_table_count(gateway, family, statement, condition):
    gateway.load(OPEN)
    gateway.connect(family, 1001, 1002)
    gateway.own_table(f"""table inet own {{
      set ports {{ type inet_service; flags timeout; elements = {{ 1001 timeout 1h }} }}
      chain marks {{
        type filter hook prerouting priority mangle; policy drop
        tcp dport @ports {statement}
        tcp flags syn drop
      }}
    }}""")
    assert gateway.ended(rules(f"{condition}, action: accept")) == {1002}
    assert gateway.ended(rules(f"{condition}, action: drop", "action: accept")) == {1001}


@FAMILIES
def test_a_mark_from_a_program_counts_but_one_from_the_policy_does_not(gateway, family):
    marked = "marks: [{from: lan, tcp: 1002, mark: 5}]\n"
    gateway.load(OPEN + marked)
    gateway.connect(family, 1001, 1002, 1003)
    selector = f"-f ipv{family} -p tcp --dport 1001".split()
    inside(gateway.site.gateway, "conntrack", "-U", *selector, "--mark", "0x109/0xffff")
    narrow = rules("mark: 265, action: accept", "mark: 5, action: accept")
    assert gateway.ended(narrow + marked) == {1003}
    assert gateway.ended(narrow) == {1002, 1003}


@FAMILIES
def test_tcp_goes_on_if_its_forward_now_leads_to_the_gateway(gateway, family):
    def policy(target=None):
        forward = f'nat: {{dnat: [{{from: wan, tcp: 80, to: "{target}"}}]}}\n' if target else ""
        return forward + "rules: [{from: wan, to: self, tcp: [80, 8080], action: accept}]\n"

    site = gateway.site
    gateway.load(policy(INNER[family]))
    site.listen(site.client, family, 80)
    site.connect(site.server, family, VIP_WAN[family], 80)
    vip = VIP_WAN[4] if family == 4 else f"[{VIP_WAN[6]}]"
    assert gateway.losses(policy(f"{vip}:8080")) == [{}, {}]
    assert gateway.ended(policy()) == {80}


@FAMILIES
def test_an_address_that_has_aged_out_is_judged_as_if_it_were_listed(gateway, family):
    def store(end):
        number = int(ip_address(SERVER[family]))
        spans = spans_of([(number, number)], family, (1000, end))
        stored = StoredLists({set_names("broker")[family]: spans})
        PolicyStore(NodePaths("gw1")).write(LISTS, encode_with_checksum(stored))
        return {name: [span[:2] for span in spans] for name, spans in stored.lists.items()}

    def policy(ports):
        listed = "addresses: {broker: [broker.example.org]}\n"
        return listed + rules(f"destination: broker, tcp: {ports}, action: accept")

    gateway.load(OPEN)
    gateway.connect(family, 1001, 1002)
    gateway.site.nft("flush ruleset")
    NodePaths("gw1").loaded_pack.unlink()  # Only a gateway's first policy may have a new list.
    gateway.load(policy([1001, 1002]))
    assert gateway.ended(policy([1001, 1002]), addresses=store(FORMER)) == set()
    assert gateway.ended(policy([1001, 1002, 1003])) == set()
    assert gateway.ended(policy([1001])) == {1002}
    assert gateway.ended(rules("tcp: 1002, action: accept")) == {1001}
    assert gateway.ended(policy([1001, 1002]), addresses=store(REVOKED)) == {1001, 1002}


@FAMILIES
@pytest.mark.parametrize("is_former", [False, True])
def test_the_preview_has_the_flows_of_a_removed_host_name(gateway, family, is_former):
    def policy(*names):
        listed = f"addresses: {{broker: [{', '.join(f'{name}.example.org' for name in names)}]}}\n"
        return listed + rules(
            "destination: broker, tcp: 1001, action: accept", "tcp: 1002, action: accept"
        )

    def previewed(*names):
        change = Change([gateway.old], gateway.version("new", policy(*names), CLUSTER))
        with entered(gateway.site.gateway), closing(LocalConntrackTable()) as table:
            source = FlowSource("gw1", table, lambda _: True)
            found = change.of_removed_names(gateway.old.cluster, NodePaths("gw1"), source)
        return {entry.key.orig.dport for entry in found}

    gateway.load(OPEN)
    gateway.connect(family, 1001, 1002)
    gateway.site.nft("flush ruleset")
    NodePaths("gw1").loaded_pack.unlink()
    gateway.load(policy("a", "b"))
    server = ip_address(SERVER[family]).packed
    if not is_former:
        gateway.site.nft(
            f"add element inet hafw_policy live_broker_{family} {{ {SERVER[family]} }}"
        )
    host = HostRecord(1, former=(server,)) if is_former else HostRecord(1, ((server, 0),))
    record = RefreshRecord(hosts={"a.example.org": host, "b.example.org": HostRecord()})
    stored = encode_with_checksum(StoredRefreshes({"broker": record}))
    PolicyStore(NodePaths("gw1")).write(SOURCES, stored)
    assert previewed("a") == set()
    assert previewed("b") == {1001}


def test_a_replaced_vip_strands_the_flows_of_its_ip_version(gateway):
    gateway.load(OPEN)
    gateway.connect(4, 1004)
    gateway.connect(6, 1006)
    gateway.site.listen(gateway.site.server, 4, 1022)
    gateway.site.connect(gateway.site.gateway, 4, SERVER[4], 1022)  # It needs no VIP.
    for vip in ("198.51.100.254", "192.0.2.254"):
        cluster = CLUSTER.replace(vip, vip[:-1] + "3")
        assert gateway.losses(OPEN, cluster) == [{}, {1004: f"address {vip} is removed"}]
    cluster = CLUSTER.replace("2001:db8:2::fe", "2001:db8:2::fd")
    assert gateway.losses(OPEN, cluster)[1] == {1006: "address 2001:db8:2::fe is removed"}
    assert gateway.losses(OPEN, CLUSTER + "repair_policy: false\n") == [{}, {}]


def test_a_removed_static_route_strands_its_flows(gateway):
    site = gateway.site
    ip(site.server, "address add 10.0.7.5/32 dev lo")
    ip(site.gateway, f"route add 10.0.7.0/24 via {SERVER[4]}")
    cluster = CLUSTER + f"routes: [{{to: 10.0.7.0/24, via: {SERVER[4]}}}]\n"
    gateway.load(OPEN, cluster)
    gateway.connect(4, 1001)
    site.listen(site.server, 4, 1002)
    site.connect(site.client, 4, "10.0.7.5", 1002)
    assert gateway.losses(OPEN, CLUSTER) == [{}, {1002: "the route for 10.0.7.0/24 is removed"}]


def test_a_flow_with_two_entries_and_two_reasons_is_previewed_once():
    key = SENTINELS[AF_INET]
    entry = FlowEntry(key, key.orig, status=0, timeout_s=2)
    replica = replace(entry, timeout_s=1)
    found = {entry: "no rule accepts it", replica: "its address is removed"}
    assert flush.once_per_flow(found) == {replica: "its address is removed"}


def test_a_removed_device_or_uplink_strands_its_flows(gateway):
    site = gateway.site
    for space, host in ((site.gateway, 1), (site.server, 2)):
        remote = SERVER[4] if host == 1 else "198.51.100.1"
        ip(space, f"link add vx1 type vxlan id 1 remote {remote} dstport 4789")
        ip(space, f"address add 10.0.1.{host}/24 dev vx1")
        ip(space, "link set vx1 up")
    ip(site.server, "route add 192.0.2.0/24 via 10.0.1.1")
    cluster = CLUSTER + "devices: {far: {device: vx1}}\n"
    policy = NAT + "rules: [{from: any, to: [any, self], action: accept}]\n"
    gateway.load(policy, cluster)
    gateway.connect(4, 1001)
    site.listen(site.server, 4, 1002)
    site.connect(site.client, 4, "10.0.1.2", 1002)
    removed = [{1002: "its tunnel is removed"}, {1002: "device far is removed"}]
    assert gateway.losses(policy, CLUSTER) == removed
    assert gateway.losses(policy, cluster.replace("far:", "renamed:")) == [{}, {}]

    uplinks = "uplinks: {second: {segment: wan, via: [198.51.100.10], id: 2}}\n"
    gateway.old = gateway.version("old", policy + uplinks, cluster)
    selector = "-f", "ipv4", "-p", "tcp", "--dport", "1001"
    inside(site.gateway, "conntrack", "-U", *selector, "--mark", "0x200/0x7f00")
    assert gateway.losses(policy, cluster)[1] == {}  # The main table has the same way.
    ip(site.gateway, f"route add {SERVER[4]} via 10.0.1.2")
    stranded = gateway.losses(policy, cluster)[1]
    ip(site.gateway, "link del vx1")
    assert stranded == {1001: "uplink second is removed"}
