"""Faults of the cluster of `node_facts`, as the facts that each of its nodes would gather."""

from msgspec.structs import replace

from hafw.base.conditions import fitness, hafwd, keys, leased, raftd, services, status, syncd
from hafw.base.conditions.model import sentences
from hafw.base.ipc.messages import PolicyFacts
from hafw.status.document import merge
from hafw.status.facts import DaemonFacts, DeviceFacts, HostFacts, PeerReportFacts
from hafw.status.rows import build_tables
from tests.support.node_facts import CONFIG, OPEN, SHUT, build_report, healthy

LONG_ERROR = "policy.yaml, line 3: rules.0.from: there is no zone dmz; there are lan, wan and self"


class Cluster:
    """The facts of all nodes. Each method adds a fault and returns the cluster."""

    def __init__(self):
        self.nodes = healthy()

    def set(self, node, **facts):
        self.nodes[node] = replace(self.nodes[node], **facts)
        return self

    def answer(self, node, daemon, **fields):
        return self.set(node, **{daemon: replace(getattr(self.nodes[node], daemon), **fields)})

    def alarm(self, node, daemon, *conditions):
        if daemon == "hafwd":
            return self.set(node, conditions=[*self.nodes[node].conditions, *conditions])
        every = [*getattr(self.nodes[node], daemon).conditions, *conditions]
        return self.answer(node, daemon, alarms=sentences(every), conditions=every)

    def unfit(self, node, *reasons):
        self.answer(node, "leased", unfit=sentences(reasons))
        return self.alarm(node, "leased", *reasons)

    def daemon(self, node, facts):
        daemons = [facts if at.daemon == facts.daemon else at for at in self.nodes[node].daemons]
        silent = {"leased": "leased", "syncd": "syncd", "raftd": "raft"}.get(facts.daemon)
        return self.set(node, daemons=daemons, **({silent: None} if silent else {}))

    def cut(self, one, other, link=None):
        """Stop the heartbeats between two nodes, on one link or on all."""
        for node, peer in ((one, other), (other, one)):
            if self.nodes[node].leased is None:
                continue
            peers = [
                replace(
                    at,
                    alive=link is not None,
                    links=[
                        replace(path, alive=path.alive and link not in (None, path.name))
                        for path in at.links
                    ],
                )
                if at.node_id == {"gw1": 1, "gw2": 2, "wit": 9}[peer]
                else at
                for at in self.nodes[node].leased.peers
            ]
            self.answer(node, "leased", peers=peers)
        return self

    def isolate(self, node, link=None):
        for other in sorted(self.nodes.keys() - {node}):
            self.cut(node, other, link)
        return self

    def group(self, node, **fields):
        [group] = self.nodes[node].leased.groups
        return self.answer(node, "leased", groups=[replace(group, **fields)])

    def replicas(self, node, **fields):
        [group] = self.nodes[node].syncd.groups
        return self.answer(node, "syncd", groups=[replace(group, **fields)])

    def hosts(self, gw1, gw2):
        return self.set("gw1", host=HostFacts(**gw1)).set("gw2", host=HostFacts(**gw2))

    def facts_on(self, asked):
        """Return a node's facts, with the reports of all others."""
        others = [facts for name, facts in self.nodes.items() if name != asked]
        heard = [PeerReportFacts(build_report(CONFIG, facts), 5.0) for facts in others]
        return replace(self.nodes[asked], heard=heard)

    def status_on(self, asked):
        return merge("lab", [build_tables(CONFIG, self.facts_on(asked))])


def _other_keys():
    cluster = Cluster().isolate("gw2").group("gw2", holder_id=0)
    for node in cluster.nodes:
        cluster.alarm(node, "leased", keys.OTHER_KEYS(witness=False, peer="gw2", daemon="leased"))
        cluster.alarm(node, "raft", keys.OTHER_KEYS(witness=False, peer="gw2", daemon="raftd"))
    cluster.alarm("gw2", "raft", raftd.NO_LEADER(age_s=9.0))
    cluster.alarm("gw2", "syncd", keys.KEYS_DIFFER(peer="gw1", other="gw2", daemon="syncd"))
    return cluster.replicas("gw2", synced=False, reason="no holder known yet")


def _nobody_active():
    cluster = Cluster().set("gw1", gates={1: SHUT})
    for node in cluster.nodes:
        cluster.group(node, active=False, holder_id=0)
    return cluster


def _stopped_node():
    cluster = Cluster().isolate("gw2")
    cluster.daemon("gw2", DaemonFacts("hafwd", "down", reason="nothing restarts the others"))
    for daemon in ("leased", "syncd", "raftd"):
        cluster.daemon("gw2", DaemonFacts(daemon, "down"))
    cluster.alarm("gw2", "hafwd", status.GATE_UNREADABLE(error="there is no gate"))
    return cluster.set(
        "gw2",
        gates=None,
        devices=[DeviceFacts("main", "lan", "hv1-lan", False, False, False)],
        policy=PolicyFacts("failed", error="hafwd is down and left no record of a loaded policy"),
    )


def _flapping():
    cluster = Cluster()
    peers = [
        replace(peer, links=[replace(link, returns=4) for link in peer.links])
        for peer in cluster.nodes["gw2"].leased.peers
    ]
    return cluster.answer("gw2", "leased", peers=peers)


_ROUTES = ("default via 198.51.100.254", "10.0.0.0/8 via 192.0.2.9")
_LAN = {"segment": "lan", "interface": "lan0"}
_DROPS_HEARTBEATS = hafwd.CHAIN_DROPS_HEARTBEATS(chain="inet my in", ports=[7410], isolated=True)

FAULTS = {
    "healthy": Cluster,
    "no carrier": lambda: (
        Cluster()
        .unfit("gw2", fitness.NO_CARRIER(**_LAN))
        .isolate("gw2", "lan")
        .alarm("gw2", "hafwd", hafwd.INTERFACE_DOWN(**_LAN, link=""))
    ),
    "missing interface": lambda: (
        Cluster()
        .unfit("gw2", fitness.NO_INTERFACE(**_LAN))
        .isolate("gw2", "lan")
        .alarm("gw2", "hafwd", hafwd.INTERFACE_MISSING(**_LAN, link=""))
        .set("gw2", devices=[DeviceFacts("main", "lan", "hv1-lan", False, False, False)])
    ),
    "missing address": lambda: (
        Cluster()
        .unfit("gw2", fitness.ADDRESS_MISSING(**_LAN, address="192.0.2.3/24", family=4))
        .isolate("gw2", "lan")
    ),
    "link interface down": lambda: (
        Cluster()
        .isolate("gw2", "sync0")
        .alarm("gw2", "hafwd", hafwd.INTERFACE_DOWN(segment="", link="sync0", interface="eth2"))
    ),
    "link cut": lambda: Cluster().cut("gw1", "gw2", "sync0"),
    "link flaps": _flapping,
    "forwarding off on the holder": lambda: Cluster().unfit(
        "gw1", fitness.FORWARDING_OFF(ipv6=False)
    ),
    "no default route": lambda: (
        Cluster()
        .hosts({"routes": _ROUTES}, {"routes": _ROUTES[1:]})
        .unfit("gw2", fitness.DEFAULT_ROUTE_MISSING(ipv6=False, router=""))
    ),
    "docker": lambda: (
        Cluster()
        .unfit("gw2", fitness.IPTABLES_DROPS_FLOWS(chain="ip filter FORWARD", ipv6=False))
        .alarm("gw2", "hafwd", hafwd.FOREIGN_CHAINS_MAY_DROP(text="ip filter FORWARD"))
    ),
    "heartbeats filtered": lambda: (
        Cluster()
        .isolate("gw2")
        .group("gw2", holder_id=0)
        .alarm("gw2", "hafwd", _DROPS_HEARTBEATS)
        .alarm("gw1", "syncd", syncd.SYNC_LINKS_CUT(peer="gw2", **_LAN))
    ),
    "virtual MAC ungated": lambda: Cluster().set(
        "gw2", devices=[DeviceFacts("main", "lan", "hv1-lan", True, True, False)]
    ),
    "no policy": lambda: (
        Cluster()
        .isolate("gw2")
        .daemon("gw2", DaemonFacts("leased", "down", reason="no policy is in force"))
        .alarm("gw2", "hafwd", hafwd.CHILD_NOT_STARTED(daemon="leased", reason="no policy"))
        .set("gw2", policy=PolicyFacts("failed", file="/etc/policy.yaml", error=LONG_ERROR))
    ),
    "policy kept": lambda: Cluster().set(
        "gw2", policy=PolicyFacts("kept", "0ld" * 8, file="/etc/policy.yaml", error=LONG_ERROR)
    ),
    "policy on trial": lambda: Cluster().alarm(
        "gw1", "hafwd", hafwd.POLICY_ON_TRIAL(generation=4, left_s=50.0)
    ),
    "syncd exited": lambda: (
        Cluster()
        .daemon("gw2", DaemonFacts("syncd", "down", reason=f"exit code 1: {LONG_ERROR}"))
        .alarm(
            "gw2", "hafwd", hafwd.CHILD_EXITED(daemon="syncd", reason=f"exit code 1: {LONG_ERROR}")
        )
    ),
    "leased frozen": lambda: (
        Cluster()
        .isolate("wit")
        .daemon("wit", DaemonFacts("leased", "silent", 7, stopped=True))
        .alarm("wit", "hafwd", hafwd.CHILD_NOT_ANSWERING(daemon="leased", pid=7, age_s=12.0))
    ),
    "node stopped": _stopped_node,
    "other keys": _other_keys,
    "nobody active": _nobody_active,
    "split brain": lambda: (
        Cluster().group("gw2", active=True, holder_id=2).set("gw2", gates={1: OPEN})
    ),
    "gate closed on the holder": lambda: Cluster().set("gw1", gates={1: SHUT}),
    "cannot vote": lambda: Cluster().answer("gw2", "leased", may_vote=False),
    "not synced": lambda: Cluster().replicas("gw2", synced=False, reason="fetching a snapshot"),
    "stale entries": lambda: Cluster().replicas("gw2", stale=3),
    "damped": lambda: (
        Cluster()
        .alarm(
            "gw1",
            "leased",
            leased.DAMPED(group="main", peer="gw2", count=3, reason="silent", left_s=20.0),
        )
        .alarm("wit", "leased", leased.DAMPED_BY_PEERS(group="main", peer="gw2", peers=["gw1"]))
    ),
    "upstream check fails": lambda: Cluster().alarm(
        "gw2", "leased", leased.UPSTREAM_CHECK_FAILS(group="main", segment="wan")
    ),
    "timing": lambda: Cluster().alarm(
        "gw2",
        "leased",
        leased.CLOCK_RATE(percent=2.5, fast=True, limit=1),
        leased.LEASE_TOO_SHORT(lease_ms=100, needed_ms=130.0),
        leased.LOOP_NOT_REALTIME(error="Operation not permitted"),
    ),
    "sync links": lambda: Cluster().alarm(
        "gw1",
        "syncd",
        syncd.SYNC_PATH_MTU(
            link="sync0", segment="", interface="eth2", size=1200, peer="gw2", mtu=1500
        ),
        syncd.SYNC_MULTICAST_LOST(link="sync0", interface="eth2", address="239.1.1.1", peer="gw2"),
    ),
    "repaired": lambda: Cluster().alarm(
        "gw1", "hafwd", hafwd.REPAIRED(text="forwarding was switched on", age_s=3.0, count=2)
    ),
    "collector down": lambda: Cluster().alarm(
        "gw1",
        "hafwd",
        services.COLLECTOR_UNREACHABLE(address="127.0.0.1", port=4739, error="refused"),
    ),
    "routes differ": lambda: Cluster().hosts({"routes": _ROUTES}, {"routes": _ROUTES[:1]}),
    "hosts differ": lambda: Cluster().hosts(
        {"release": "1", "cluster_hash": "a", "cluster_file": "a", "mtus": {"lan": 1500},
         "sizes": {"net.netfilter.nf_conntrack_max": 9}, "macs": {"lan": "02:00:00:00:00:01"}},
        {"release": "2", "cluster_hash": "b", "cluster_file": "b", "mtus": {"lan": 1400},
         "sizes": {"net.netfilter.nf_conntrack_max": 1}, "macs": {"lan": "02:00:00:00:00:01"}},
    ),
}  # fmt: skip
