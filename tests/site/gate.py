"""The plans of the release gate. `python -m tests.site.gate` prints their names.

Together they take every kind of step and use every feature except PPPoE, which
`tests/unit/site/test_gate.py` checks. The longest plans come first, so that parallel runs end at
about the same time.
"""

import sys

PLANS = {
    # These seeds once failed. Each keeps its features, and the steps that matter.
    "seed-69": "classifier groups.main.preempt_after_s lease.lease_ms optional-segments "
    "quiet-uplinks quorum-strict redirect routes three-gateways: "
    "swallow; crowd gw2; lossy gw1 links; draft gw1 unapplied reboot",
    "seed-77": "accounting.folder classifier fast_path.enabled inspect metrics.port no-upstream "
    "notrack optional-segments reverse-order routes second-vip send-from-virtual-mac "
    "ssh_from sync.port two-node: "
    "strike 18 kill gw2 hafwd during restart gw1; stop gw1; draft gw2 half-typed blackout",
    "seed-76": "bgp fast_path.enabled guest-printing inspect no-smtp "
    "notrack ports-in-rules routed routed-links routed-uplinks shards snat "
    "two-node upstream-by-ipv6: move main gw2; strike 2 reboot gw2 during move main gw1",
    "seed-70": "address-file balance both-uplinks bridge checks fast_path.enabled "
    "lease.alone_after_s ports-in-rules routes two-groups vlan weights: "
    "drain gw1; dead lan; mute gw1 wan; undo dead lan",
    # Operations.
    "upgrade": "balance classifier routes: upgrade; reboot gw1",
    "edit": "groups.main.addresses sync.transport: "
    "edit own-mac second-vip vlan; apply gw1 second-forward vlan-zone",
    "old-connections": "second-forward second-vip: "
    "set gw2 banned blocked; deploy gw1 no-smtp second-forward; rollback gw2",
    "ended-connections": "pickup: "
    "set gw1 banned; set gw2 banned; reboot gw1; move main gw1; reboot gw1",
    "shut-out-peers": "dmz-calls-out: set gw1 banned; reboot gw2; move main gw2; set gw2 banned",
    "roaming": "devices own-mac: ban gw1 visitor ipv4; roam visitor 31; sleep laptop; "
    "ban gw2 laptop name; reboot gw1; roam laptop 34; sleep laptop; ban gw1 visitor mac; "
    "roam phone 34; ban gw1 phone ipv6; move main gw1",
    "curfew": "pickup: curfew gw2 reboot gw1; apply gw1 hours; curfew gw1; move main gw1",
    "tunnel-routes": ": unroute; move main gw2; unroute",
    "trials": "two-node: draft gw1 on-trial blackout; draft gw2 expired reboot",
    "replace": "balance lan-link name raft.port services: "
    "mute gw2 lan; undo mute gw2 lan; revise gw1 valid; replace gw2; rotate",
    "restart": "api.enabled groups.main.on_role lease.port notify: restart gw1; kill gw1 hafwd",
    "revision": "public-server: configure gw1 proxy-arp; "
    "strike 7 kill gw2 raftd during configure gw2 reverse-order synproxy",
    # Routed sites.
    "routed-bgp": "bgp routed routed-uplinks: misexport gw1 ::/0; lose gw2",
    "routed-relay": "routed routed-links: sever; block sync0; move main gw2",
    "routed-ecmp": "ecmp routed routed-uplinks three-gateways: deploy gw2 no-smtp; reboot gw1",
    "routed-late": "late-routers routed two-groups: stray; cut gw1 lan",
    # Providers.
    "provider-renumbered": "provider provider-dhcp provider-prefix strict-routers: "
    "renumber address; renumber prefix; reboot gw1; renumber prefix",
    "provider-halted": "provider provider-dhcp provider-prefix: "
    "halt internet dhcp; lose gw1; move main gw1; undo halt internet dhcp; blackout",
    "provider-forgets": "provider provider-dhcp provider-prefix: "
    "trouble forgets alone; trouble renumbers beside",
    "provider-refuses": "provider provider-dhcp: trouble refuses alone; trouble restarts alone",
    "provider-expired": "provider provider-dhcp: expire internet wan; move main gw2",
    "provider-fixed": "provider strict-routers: "
    "mute gw1 wan; undo mute gw1 wan; mute internet wan",
    # Each of these repeats the situation of a fault that has been fixed.
    "reboot-beside-maintenance": "sync.hold_s sync.snapshot_port: "
    "mirror; maintenance gw2; reboot gw1",
    "peer-returns": "lease.multicast: stop gw2; stop wit; cut gw1 guest; undo off gw2",
    "synproxy-removed": "clamp_mss synproxy: apply gw1 synproxy; reboot gw2; move main gw2",
    "deaf-backup": "groups.main.segment_weights no-self-test sync.multicast: "
    "deaf gw2; cut gw1 guest",
    "arp-limit": "second-vip vlan: move main gw2; mute gw2 lan",
    "drained-takes-over": "damping.losses groups.main.vrid: drain gw2; mute gw1 wan",
    "bad-links": "metrics.listen sync.ring_datagrams: deaf gw2 sync0; undo deaf gw2 sync0; "
    "lossy gw1 links; deploy gw2 no-smtp",
    "new-classifier": "helpers log_refused remote-witness: "
    "apply gw1 classifier; rollback gw2; trial gw2 netmap; detour",
    "full-disk": "acknowledged may_differ.ports may_differ.routes may_differ.tunnels: "
    "fill gw2 disk; fill wit disk; off gw1",
    "missing-interface": "devices.mgmt link-local-vip pruning-cards spare-mac: "
    "filter backups; compete backups; remove gw1 dmz; retire gw2",
    # Other faults.
    "last-gateway": "lease.alone_after_s lease.announce_interval_s: "
    "split stale-pledge third-first; off wit; off gw2",
    "snapshot": "sync.beacon_ms sync.refresh_s: "
    "resync; strike 1 kill gw1 hafwd during resync; retire gw1",
    "blackout": "groups.main.index lan-link lan-witness mac-filters nft-file repair_policy: "
    "set gw1 banned blocked; blackout; replug gw1 lan",
    "partition": "lease.heartbeat_ms one-uplink services vrf: "
    "isolate gw1; undo isolate gw1; delay 60; split rack-edits-first gateway-first",
    "daemons": "cpus.lease quorum-take-over sync.segments: "
    "freeze gw1 leased; kill gw2 syncd; pause gw2; split rack-boots-apart together",
    "ruleset": "fast_path.flows_max may_differ.sysctls own-next-hop: stray; flush gw1; "
    "strike 1 kill wit raftd during deploy gw1 netmap",
    "many-segments": "balance bridge lan-link quorum-take-over two-groups: "
    "split rack-edits-first gateway-first",
    "witness-disk": "checks: fill wit disk; reboot wit; undo fill wit disk",
    "move-budget": "checks: flap",
    "checks": "checks groups.main.ignore_conflicts metrics.rules_max services sync.delay_s: "
    "revise gw2 missed; break active; crash gw1 proxy; fail gw1 service; mute internet wan",
}

if __name__ == "__main__":
    sys.stdout.write("".join(f"{name}\n" for name in PLANS))
