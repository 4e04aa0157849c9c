"""Fixes that can be taken out of the product, to show that the site test finds their faults."""

import subprocess
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.site.gate import PLANS
from tests.support.paths import ROOT

REVERTS = {
    "second-vip-change": {
        "cluster/gate/own_packets.py": {
            "_PRIORITIES = range(-398, -300)": "_PRIORITIES = range(-400, -398)"
        },
    },
    "missing-interface": {
        "cluster/leased/daemon.py": {
            "if is_up(device.name) and not attached(": "if not attached("
        },
    },
    "stray-packets": {
        "hafw/policy/compiler/cluster_rules.py": {
            'table.rule("forward", *_sent_to_own_mac(site), jump(TO_OWN_MAC))': "pass"
        },
    },
    "hand-off-without-routes": {
        "sync/handoff/owner_shell.py": {
            "if offer.path and self._routing.path(": "if False and self._routing.path(",
            "if routed is not None and self._routing.path(": "if False and self._routing.path(",
        },
    },
    "outdated-policy-files": {
        "hafw/revisions/policy_files.py": {
            "if head.on_trial or current is None or wanted is None:": "if True:",
            "if not head.step or current is None or pack == head.pack:": "if True:",
        },
    },
    "full-disk": {
        "cluster/leased/era_file.py": {
            "os.O_WRONLY | os.O_CREAT |": "os.O_WRONLY | os.O_CREAT | os.O_TRUNC |",
            "if not (path.is_file() and _exchange(spare, path)):": "if True:",
            "if not spare.exists() or not spare.stat().st_size:": "if False:",
            "is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)": "is_full = False",
        },
        "cluster/lease/view.py": {
            "return is_needed and self.may_renew(": "return False and self.may_renew("
        },
    },
    "mac-filters": {
        "hafw/features/selftest/components.py": {
            "reach_targets(config, paths.node) if wanted else {}": "{}"
        },
    },
    "distant-witness": {
        "cluster/lease/view.py": {
            "max(params.step_ns, 3 * trip_ns + 2 * params.heartbeat_ns)": "params.step_ns"
        },
    },
    "dependent-witness": {
        "hafw/features/network/forwarded_links.py": {"return self._found": "return []"},
    },
    "reply-to-sender": {
        "hafw/features/network/sightings.py": {"self._senders.update(found, now=now)": "pass"},
    },
    "drain-to-a-dead-port": {
        "hafw/cli/node.py": {
            "if not force and (problem := lasting_problem(": "if False and (lasting_problem(",
            "_wait_until_spare(scope, member.name, held, wait_s)": "pass",
        },
    },
    "move-budget": {
        "cluster/lease/move_budget.py": {"if excess > 0 else 0.0": "if False else 0.0"},
    },
    "stale-pledge": {
        "cluster/lease/events.py": {"_look_segments(config, group_name),": "(),"},
    },
    "pppoe-old-session": {
        "hafw/features/providers/clients.py": {
            'if session := self._facts.get("session"):': "if session := None:"
        },
    },
    "pppoe-dead-port": {
        "hafw/features/providers/line.py": {" or self.clients.pppd.is_unanswered()": ""},
    },
    "old-connections": {
        "hafw/revisions/refused_flows.py": {
            "ended = await self._end_flows(task)": "ended = 0",
        },
    },
    "ended-connections": {
        "hafw/policy/sets/ended_flows.py": {
            "if orig.proto == IPPROTO_TCP or is_shut_out:": "if is_shut_out:"
        },
    },
    "shut-out-peers": {
        "hafw/features/ended/sharing.py": {
            "await self._add(decode(request, EndedRecord))": "pass",
            'await self._add(decode(await self._ask(name, b""), EndedRecord))': "pass",
        },
    },
    "devices": {
        "hafw/features/operations/host_jobs.py": {
            "given = device_at(scope.config(), paths.node, given)": (
                "return HostRow('', ()), [text]"
            ),
        },
    },
    "hours": {
        "hafw/revisions/refused_flows.py": {
            " or self._timetable.changes_between(pending.hours_s, now_s)": "",
        },
    },
    "tunnel-routes": {
        "hafw/features/tunnels/guard.py": {
            "to_thread(guard_networks, networks)": "to_thread(guard_networks, [])",
            "guard_stored_networks(peers.paths)": "pass",
        },
    },
    "arp-limit": {
        "hafw/kernel/neighbours/budget.py": {
            "if count and len(self._times) - len(free) + count > share:": "if False:"
        },
    },
}
"""The source files of each fix, and the replacements that undo it."""
SHORT_PLANS = {
    "mac-filters": ": filter all",
    "distant-witness": ": delay 60",
    "dependent-witness": "remote-witness: detour",
    "reply-to-sender": ": mirror",
    "drain-to-a-dead-port": ": mute gw2 lan; retire gw1",
    "stale-pledge": "lease.alone_after_s: split stale-pledge together",
    "pppoe-old-session": "provider provider-pppoe: redial move new",
    "pppoe-dead-port": "provider provider-pppoe: mute gw1 wan",
    "arp-limit": PLANS["arp-limit"],
    "old-connections": PLANS["old-connections"],
    "ended-connections": PLANS["ended-connections"],
    "shut-out-peers": PLANS["shut-out-peers"],
    "devices": "devices: ban gw1 visitor ipv4; roam visitor 31",
    "hours": ": curfew gw1",
    "move-budget": PLANS["move-budget"],
    "tunnel-routes": PLANS["tunnel-routes"],
}
"""A plan that passes with each fix, and breaks a rule without it."""


def source_without(name, file):
    """Return the text of a fix's file without the fix."""
    text = (ROOT / file).read_text()
    for old, new in REVERTS[name][file].items():
        assert text.count(old) == 1, f"{file} no longer has exactly one `{old}`"
        text = text.replace(old, new)
    return text


@contextmanager
def reverted(name):
    """Mount files without the fix over the source files, in the namespace of tests/world."""
    with ExitStack() as stack:
        for file in REVERTS[name]:
            source = ROOT / file
            copy = Path(stack.enter_context(tempfile.TemporaryDirectory()), source.name)
            copy.write_text(source_without(name, file))
            subprocess.run(["mount", "--bind", copy, source], check=True)
            stack.callback(subprocess.run, ["umount", source], check=True)
        yield
