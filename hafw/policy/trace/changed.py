"""Find the flows that another policy would refuse or translate differently. Shell.

The first packet of each flow is sent through a sandbox with the new policy, once for each outcome
of the rules' unpredictable expressions (`hafw.policy.trace.deterministic`). If it ever passes with
the flow's translation, the flow stays. Otherwise the old policy is tested as a control: an entry
does not record its incoming interface, and after a wrong guess both policies refuse it alike.

An entry does not record a MAC either. Tests of the source MAC are unpredictable at first. A flow
that meets one is tested again with the MAC from the neighbour table, if that has it.

A flow that would end gets a second chance if something else may have let it in: a ct mark from a
program that the sandbox lacks, or an address that a listed host name no longer has.
"""

from __future__ import annotations

import itertools
import socket
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from hafw.base.flow import (
    IPS_EXPECTED,
    FlowEntry,
    FlowKey,
    mark_group,
)
from hafw.config.model import ClusterConfig
from hafw.kernel import rtnetlink, uapi
from hafw.kernel.netlink import (
    NFGENMSG_BYTES,
    attributes,
    messages,
    open_socket,
    text,
)
from hafw.policy.loader.install import prepare
from hafw.policy.timetable import Time
from hafw.policy.trace.deterministic import (
    DeterministicRuleset,
)
from hafw.policy.trace.marking_tables import loadable
from hafw.policy.trace.replay import ROUNDS_MAX, FlowTest, FlowTester
from hafw.policy.trace.sandbox import SOME_MAC, gateway_sandbox

NO_RULE = "no rule accepts it"
OTHER_TRANSLATION = "it is translated differently"


class PolicyVersion(NamedTuple):
    """A policy file or pack, and the cluster.yaml that it is written for."""

    file: Path
    cluster: ClusterConfig


class Control(NamedTuple):
    """A policy that may have let in the flows for which `applies` is True.

    The live sets in `changed_sets` had other members at that time. `mark_of` returns the ct mark
    that another program gives a flow before the policy sees it. With `at_any_time`, each rule's
    hours may hold or not. Otherwise the present time decides.
    """

    policy: PolicyVersion
    changed_sets: Collection[str] = ()
    applies: Callable[[FlowEntry], bool] = lambda _: True
    mark_of: Callable[[FlowEntry], int] | None = None
    at_any_time: bool = False


class GatewayCopy(NamedTuple):
    """What a sandbox needs of a gateway: its rtnetlink dump and the elements of its live sets.

    Live sets that are not in `live_sets` may have any members. None stands for all sets.
    `tables` is the result of `marking_tables`.
    """

    cluster: ClusterConfig
    node: str
    network: list[bytes]
    lists: list[bytes]
    live_sets: Collection[str] | None = None
    tables: Sequence[bytes] = ()


class ChangedFlows(NamedTuple):
    """The flows that a new policy ends, each with the refusing rule or another reason.

    `unclear` counts the flows that are kept although the new policy was not seen to pass them.
    """

    changed: dict[FlowEntry, str]
    unclear: int


def changed_flows(
    gateway: GatewayCopy, flows: Iterable[FlowEntry], new: PolicyVersion,
    controls: Sequence[Control], *, any_translation: bool = True, names_rules: bool = False,
    was_unfiltered: bool = False, second_chances: Sequence[Control] = (),
) -> ChangedFlows:  # fmt: skip
    """Return the flows that a control lets in, and that `new` refuses or sends to another server.

    Connections go on if only their translation differs. Without `any_translation`, no flow does,
    and none stays on a standby uplink. A flow expected by a helper follows its master. The reasons
    name rules only with `names_rules`, which is slow for long policies. With `was_unfiltered`, a
    refused flow without a group needs no control. A flow stays if it passes one of the
    `second_chances`, which are variants of `new`. Raises HafwError.
    """
    related: dict[FlowKey, list[FlowEntry]] = {}

    def masters() -> Iterator[FlowEntry]:
        """Yield the flows that have no master, and index the others by their master."""
        for entry in flows:
            if entry.master is not None:
                related.setdefault(FlowKey(entry.key.zone, entry.master), []).append(entry)
            elif not entry.status & IPS_EXPECTED:
                yield entry

    tests = _test_flows(
        gateway, masters(), Control(new), any_uplink=any_translation, names_rules=names_rules
    )

    def must_end(case: FlowTest) -> bool:
        """Return True if the tested policy has no place for a flow as it is."""
        return case.is_refused or case.is_redirected if any_translation else not case.fits

    misfits = {case.entry: case for case in tests if must_end(case)}
    for chance in second_chances:
        entries = list(filter(chance.applies, misfits))
        for case in _test_flows(gateway, entries, chance, any_uplink=any_translation):
            if not (must_end(case) and case.certain):
                del misfits[case.entry]
    suspects = {entry: case for entry, case in misfits.items() if case.certain}
    changed: dict[FlowEntry, str] = {}
    for control in controls:
        entries = list(filter(control.applies, suspects))
        earlier = control._replace(at_any_time=True)
        for was in _test_flows(gateway, entries, earlier, any_uplink=any_translation):
            now = suspects[was.entry]
            if was.fits or was.seen - now.seen:
                reason = (now.refused_by or NO_RULE) if now.is_refused else OTHER_TRANSLATION
                changed[suspects.pop(was.entry).entry] = reason
    if was_unfiltered:
        for entry, case in suspects.items():
            if case.was_sent and case.is_refused and not mark_group(entry.mark):
                changed[entry] = case.refused_by or NO_RULE
    unclear = len(misfits) - len(changed)
    ended = list(changed)
    for master in ended:  # The list grows: a related flow can be a master too.
        for entry in related.pop(master.key, ()):
            changed[entry] = changed[master]
            ended.append(entry)
    return ChangedFlows(changed, unclear)


def refused_flows(
    gateway: GatewayCopy, flows: Iterable[FlowEntry], policy: PolicyVersion
) -> list[FlowEntry]:
    """Return the flows that a policy would certainly refuse or translate differently. Raises
    HafwError.
    """
    cases = _test_flows(gateway, flows, Control(policy))
    return [case.entry for case in cases if case.made and case.certain and not case.fits]


def neighbour_macs(network: Iterable[bytes]) -> dict[bytes, bytes]:
    """Return the MAC of each neighbour in an rtnetlink dump, by its packed address.

    An address is left out if it has different MACs on two interfaces.
    """
    found: dict[bytes, set[bytes]] = {}
    for kind, body in (message for chunk in network for message in messages(chunk)):
        if kind == uapi.RTM_NEWNEIGH and (neighbour := rtnetlink.ethernet_neighbour(body)):
            address, mac, _ = neighbour
            found.setdefault(address, set()).add(mac)
    return {address: macs.pop() for address, macs in found.items() if len(macs) == 1}


def _test_flows(
    gateway: GatewayCopy, flows: Iterable[FlowEntry], control: Control,
    *, any_uplink: bool = False, names_rules: bool = False,
) -> Iterator[FlowTest]:  # fmt: skip
    """Test flows as `_test_once` does, and repeat those that met two branches with one slot.

    A ruleset may have far more branches than a packet has slots, but a flow meets only a few.
    """
    apart: list[int] = []
    for rounds_left in reversed(range(ROUNDS_MAX)):
        again = []
        reached = set()
        for case in _test_once(gateway, flows, control, any_uplink, names_rules, apart):
            if case.shares_slots and not case.fits and rounds_left:
                again.append(case.entry)
                reached |= case.reached
            else:
                yield case
        flows = again
        apart = sorted(reached)


def _test_once(
    gateway: GatewayCopy, flows: Iterable[FlowEntry], control: Control,
    any_uplink: bool, names_rules: bool, apart: Sequence[int],
) -> Iterator[FlowTest]:  # fmt: skip
    """Test flows in a sandbox of the gateway, and yield the results in any order.

    The calling thread is in the sandbox until the last result is read. Without flows, no sandbox
    is built.
    """
    remaining = iter(flows)
    first = list(islice(remaining, 1))
    if not first:
        return
    policy = control.policy
    filled_sets = set(map(_set_name, gateway.lists))
    macs = neighbour_macs(gateway.network)

    def is_unknown_set(name: str) -> bool:
        """Return True for a live set whose members under this policy are not known."""
        is_absent = gateway.live_sets is not None and name not in gateway.live_sets
        return name in control.changed_sets or (name.startswith("live_") and is_absent)

    def is_empty_set(name: str) -> bool:
        """Return True for a live set that no MAC is a member of."""
        return name.startswith("live_") and name not in filled_sets

    rewritten = partial(
        DeterministicRuleset,
        any_uplink=any_uplink,
        is_unknown_set=is_unknown_set,
        names_refusals=names_rules,
        apart=apart,
    )
    with_mac: list[tuple[FlowEntry, bytes]] = []
    with (
        gateway_sandbox(gateway.cluster, gateway.node, gateway.network) as twin,
        open_socket(uapi.NETLINK_ROUTE) as routes,
    ):
        when = Time.CLOCK if control.at_any_time else Time.NOW  # The clock becomes a branch.
        batch = prepare(
            policy.cluster,
            gateway.node,
            policy.file,
            merged=not names_rules,
            logged=False,
            when=when,
        ).batch
        batch += b"".join(loadable(gateway.tables))
        ruleset = rewritten(batch, knows_mac=is_empty_set)
        tester = FlowTester(twin, ruleset, gateway.lists, control.mark_of)
        for case in tester.test((entry, SOME_MAC) for entry in itertools.chain(first, remaining)):
            if case.mac_tests and (mac := _source_mac(routes, case, macs)):
                with_mac.append((case.entry, mac))
            else:
                yield case
    if with_mac:
        with gateway_sandbox(gateway.cluster, gateway.node, gateway.network) as twin:
            ruleset = rewritten(batch, knows_mac=lambda _: True)
            tester = FlowTester(twin, ruleset, gateway.lists, control.mark_of)
            yield from tester.test(iter(with_mac))


def _set_name(elements: bytes) -> str:
    """Return the name of the set that one of the transactions of `live_elements` fills."""
    _, body = next(messages(elements))
    return text(attributes(body[NFGENMSG_BYTES:])[uapi.NFTA_SET_NAME])


def _source_mac(routes: socket.socket, case: FlowTest, macs: dict[bytes, bytes]) -> bytes | None:
    """Return the MAC from which a flow's packets come, or None if that is not certain enough.

    Another router than the next hop may send them. That makes no difference to hafw's lists,
    which name hosts.
    """
    source = case.entry.key.orig.src
    if source in macs or "other" in case.mac_tests:
        return macs.get(source)
    with suppress(OSError):
        route = rtnetlink.lookup_route(routes, source)
        return macs.get(route.attributes.get(uapi.RTA_GATEWAY, b""))
    return None
