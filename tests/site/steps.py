"""The kinds of step: operations and faults.

A step is a tuple of words, such as `("cut", "gw1", "wan")`. Its kind says when the step is
possible and what the model expects of it, which is pure. Only `carry_out` and `perform` act.
"""

from dataclasses import replace
from functools import cache
from itertools import product
from math import inf

from tests.site import excuses, splits
from tests.site.features import (
    FEATURES,
    LISTED,
    PROXY,
    SERVICE,
    TROUBLED_SEGMENT,
    changed_by,
    compatible,
)
from tests.site.model import ALL_LINKS, DHCP, DISK, ORDERS, PROVIDER, Fault
from tests.site.outages import DIAGNOSIS_S, FAILOVER_S, FALLBACK_S, PLANNED_S, SELF_TEST_S, loss_s
from tests.site.paths import (
    DEVICE_MACS,
    DEVICE_NUMBERS,
    LEASES,
    LINE,
    LINKS,
    NAMED_DEVICES,
    UPLINKS,
    Place,
)

KINDS: dict[str, "Kind"] = {}


class Kind:
    """A kind of step. A subclass registers itself under its name in lower case."""

    weight = 1.0
    """How often the kind is drawn, compared with others."""
    needs = ""
    """If set, every seed with this feature uses the kind, and no other seed does."""
    switches = ""
    """If set, the arguments end with some of the features that have this `changed_by`."""

    def __init_subclass__(cls):
        if not cls.__name__.startswith("_"):
            KINDS[cls.__name__.lower()] = cls()

    def choices(self, state):
        """Return the possible arguments, apart from features."""
        return [()]

    def accepts(self, state, *arguments):
        switched = [word for word in arguments if word in changed_by(self.switches)]
        fixed = arguments[: len(arguments) - len(switched)]
        return fixed in self.choices(state) and bool(switched) == bool(self.switches)

    def draw(self, rng, state):
        """Return random arguments, or None if there are none."""
        if not (choices := self.choices(state)):
            return None
        names = sorted(changed_by(self.switches))
        weights = [FEATURES[name].weight for name in names]
        switched = rng.choices(names, weights, k=rng.randint(1, 3)) if names else []
        return (*rng.choice(choices), *sorted(set(switched)))

    def outage_s(self, state, active, *arguments):
        """Return how long the step may stop traffic. `active` has the holder of each group."""
        return PLANNED_S

    def during(self, state, *arguments):
        """Return the state that the site passes through."""
        return state

    def after(self, state, *arguments):
        return state

    def carry_out(self, site, state, *arguments):
        """Give the network the faults of `during` and of `after`, and then perform the step."""
        site.follow(self.during(state, *arguments))
        site.follow(self.after(state, *arguments))
        self.perform(site, state, *arguments)

    def perform(self, site, state, *arguments):
        """Do what the step needs beyond the network's faults."""


@cache
def outcome(state, step):
    """Return the states during and after a step, or None if the step is not possible."""
    name, *arguments = step
    kind = KINDS.get(name)
    if kind is None or not kind.accepts(state, *arguments):
        return None
    during, after = kind.during(state, *arguments), kind.after(state, *arguments)
    if not (compatible(during.features) and compatible(after.features)):
        return None
    has_forgotten = excuses.has_lost_all_copies(state) or excuses.has_lost_all_copies(during)
    needs_a_lease = has_forgotten and _has_dhcp(state) and after.present_gateways
    if needs_a_lease and not _reaches_the_servers(after):
        return None  # The model has no site that has booted without a lease.
    after = replace(after.caught_up(), past=state.past | {name})
    return (
        (during, after) if after.is_covered and (during.is_covered or not state.behind) else None
    )


def _each(values):
    return [(value,) for value in values]


def _voter_loss_s(state, active, node):
    """Return the outage for the sudden loss of a node with its vote."""
    without = state.with_fault("off", node)
    if excuses.looks_like_a_partition(without, _first_holder(state, active)):
        return inf
    if not all(without.holders(group) for group in state.groups):
        return inf
    if not all(without.has_majority(holder) for holder in {*active.values()} - {node}):
        return loss_s(state, active, node) if without.last_gateway else FAILOVER_S
    return loss_s(state, active, node)


def _first_holder(state, active):
    return active.get(state.first_group)


def _can_restart(state):
    """Return True if every node can be spared in turn. Only single links may have faults."""
    networks = {fault.network for fault in state.faults}
    return state.is_manageable and networks <= {*LINKS, ALL_LINKS}


def _fittest(state, group):
    """Return the gateways to which a group can be moved from wherever it is."""
    return [
        gateway
        for gateway in state.candidates
        if not state.has("drain", gateway)
        and not state.has("crash", gateway, PROXY)
        and not state.muted_ports(gateway, group)
        and all(
            state.handicap(gateway, group) <= state.handicap(other, group)
            and state.unplugged(gateway, group) <= state.unplugged(other, group)
            and state.failing_upstreams(gateway, group) <= state.failing_upstreams(other, group)
            for other in state.candidates
        )
    ]


def _can_be_spared(state, gateway):
    """Return True if the cluster can see that it would do as well without a gateway.

    A muted port and the routes of a removed interface leave doubt until the site is healthy.
    """
    has_doubt = state.failures and state.past & {"mute", "remove"}
    if has_doubt or state.present != state.nodes:
        return False
    without = state.with_fault("off", gateway)
    return all(set(_fittest(state, group)) & set(without.holders(group)) for group in state.groups)


# ---- faults that last ---------------------------------------------------------------------------


class _Lasting(Kind):
    """A step that adds a `Fault` of the same name."""

    def faults(self, state):
        """Return the node and the network of each possible fault."""
        raise NotImplementedError

    def choices(self, state):
        return [tuple(filter(None, at)) for at in self.faults(state) if self._is_new(state, *at)]

    def after(self, state, *arguments):
        [at] = [at for at in self.faults(state) if tuple(filter(None, at)) == arguments]
        return state.with_fault(type(self).__name__.lower(), *at)

    def port_outage_s(self, state, active, node, network, bound_s):
        """Return the outage for a dead port. A link matters only to packets that cross it."""
        if network not in LINKS:
            return loss_s(state, active, node, bound_s)
        is_spare = state.with_fault("cut", node, network).is_connected
        return PLANNED_S if is_spare and not _forwards_over_links(state) else FAILOVER_S

    def _is_new(self, state, node, network):
        return not any((each.node, each.network) == (node, network) for each in state.faults)


def _forwards_over_links(state):
    return bool(state.features & {"balance", "routed"})


def _segment_ports(state):
    return [(gateway, segment) for gateway in state.gateways for segment in state.segments]


def _checked_segments(state):
    return state.groups["main"].get("upstream", ())


class Cut(_Lasting):
    """Pull a cable."""

    weight = 2

    def faults(self, state):
        return _segment_ports(state) + state.link_ports

    def outage_s(self, state, active, node, network):
        return self.port_outage_s(state, active, node, network, FAILOVER_S)


class Dead(_Lasting):
    """Switch off the switch of a segment or link."""

    def faults(self, state):
        return [("", network) for network in (*state.segments, *state.links)]

    def outage_s(self, state, active, network):
        return FAILOVER_S if network in LINKS and _forwards_over_links(state) else PLANNED_S


class Mute(_Lasting):
    """Drop all frames on a port that keeps its carrier: a gateway's, or a provider's router's.

    With the self-test, the group must leave that gateway if the hosts answer a peer.
    """

    def faults(self, state):
        checked = "no-upstream" not in state.features
        # A routed segment has no heartbeats, so only an upstream check can notice this fault.
        ports = [
            at for at in _segment_ports(state) if checked or at[1] not in state.routed_segments
        ]
        return ports + [(PROVIDER, at) for at in UPLINKS if at in _checked_segments(state)]

    def outage_s(self, state, active, node, network):
        return self.port_outage_s(state, active, node, network, DIAGNOSIS_S)


class Deaf(_Lasting):
    """Cut one direction: a node still sends, but receives nothing on one link or on any port."""

    def faults(self, state):
        nodes = [] if excuses.has_no_third_vote(state) else state.nodes
        return state.link_ports + [(node, "") for node in nodes]

    def outage_s(self, state, active, node, link=""):
        if link:
            return self.port_outage_s(state, active, node, link, FAILOVER_S)
        return _voter_loss_s(state, active, node)


class Lossy(_Lasting):
    """Drop a part of the frames on all links of a node, in both directions."""

    def faults(self, state):
        nodes = sorted({node for node, _ in state.link_ports})
        return [(node, ALL_LINKS) for node in nodes if not _forwards_over_links(state)]


class Block(_Lasting):
    """Drop the relay's port on one link."""

    weight = 3
    needs = "routed"

    def faults(self, state):
        return [("", link) for link in LINKS if state.routed_segments]

    def outage_s(self, state, active, link):
        return FAILOVER_S


class Fill(_Lasting):
    """Fill a node's disk."""

    weight = 2

    def faults(self, state):
        return [(node, DISK) for node in state.nodes]


class Remove(_Lasting):
    """Delete a gateway's interface."""

    def faults(self, state):
        return _segment_ports(state)

    def outage_s(self, state, active, gateway, segment):
        return loss_s(state, active, gateway)


class Fail(_Lasting):
    """Make a gateway's command check fail."""

    weight = 2

    def faults(self, state):
        return [(gateway, SERVICE) for gateway in state.gateways if "checks" in state.features]


class Flap(Kind):
    """Make the holder's check fail again and again, wherever the group goes."""

    weight = 2
    needs = "checks"

    def choices(self, state):
        return [()] if "checks" in state.features and not state.faults else []

    def perform(self, site, state):
        site.flap(state)


class Crash(_Lasting):
    """Make a gateway's declared service fail."""

    weight = 2

    def faults(self, state):
        return [(gateway, PROXY) for gateway in state.gateways if "services" in state.features]

    def perform(self, site, state, gateway, service):
        if gateway in state.present:
            site.await_code(gateway, "service_failed")


def _has_dhcp(state):
    return bool(state.features & {"provider-dhcp", "provider-prefix"})


def _reaches_the_servers(state):
    """Return True if the provider's DHCP servers run, and every possible holder reaches them."""
    if state.has("halt", PROVIDER, DHCP) or not state.holders("main"):
        return False
    return all(state.works(gateway, LINE.segment) for gateway in state.holders("main"))


class Halt(_Lasting):
    """Stop the provider's DHCP servers. The leases last longer than the test."""

    weight = 8
    needs = "provider"

    def faults(self, state):
        return [(PROVIDER, DHCP)] if _has_dhcp(state) and not state.has_expired else []


class Expire(_Lasting):
    """Let the provider grant a short lease of the address, and then stop its server."""

    weight = 2
    needs = "provider-dhcp"

    def faults(self, state):
        return [(PROVIDER, LINE.segment)] if "provider-dhcp" in state.features else []

    def choices(self, state):
        is_due = not state.faults and "expire" not in state.past
        return super().choices(state) if is_due else []

    def carry_out(self, site, state, *arguments):
        site.expire(self.after(state, *arguments))


class Off(_Lasting):
    """Cut a node's power."""

    def faults(self, state):
        return [(node, "") for node in state.nodes]

    def outage_s(self, state, active, node):
        bound_s = _voter_loss_s(state, active, node)
        return min(bound_s, FALLBACK_S) if state.falls_back else bound_s

    def perform(self, site, state, node):
        if state.falls_back:
            return
        after = self.after(state, node)
        if excuses.looks_like_a_partition(after, _first_holder(state, site.active)):
            site.run_alone(after.last_gateway)


class Stop(Kind):
    """Shut a node down in an orderly way. The step `undo off` starts it again."""

    weight = 1.5

    def choices(self, state):
        return _each(state.present if state.is_connected else ())

    def after(self, state, node):
        return state.with_fault("off", node)

    def outage_s(self, state, active, node):
        # No routing protocol tells the test's routers that a gateway is about to stop.
        return loss_s(state, active, node) if state.routed_segments else PLANNED_S

    def carry_out(self, site, state, node):
        site.network.machines[node].stop_hafwd()
        site.follow(self.after(state, node))


class Isolate(_Lasting):
    """Drop all frames of a node."""

    weight = 0.5

    def faults(self, state):
        return [] if excuses.has_no_third_vote(state) else [(node, "") for node in state.nodes]

    def outage_s(self, state, active, node):
        return _voter_loss_s(state, active, node)


class Drain(_Lasting):
    """Drain a gateway, if another can take its groups. In doubt, the operator insists."""

    weight = 0.7

    def faults(self, state):
        return [
            (gateway, "")
            for gateway in state.present_gateways
            if state.is_manageable
            and all(set(_fittest(state, group)) - {gateway} for group in state.groups)
        ]

    def perform(self, site, state, gateway):
        options = [] if _can_be_spared(state, gateway) else ["--force"]
        site.hafwctl(gateway, "node", type(self).__name__.lower(), gateway, "--yes", *options)


class Maintenance(Drain):
    """Put a gateway into maintenance."""

    weight = 0.3


class Undo(Kind):
    """Repair a fault, or end a drain or maintenance."""

    weight = 3

    def choices(self, state):
        return [
            tuple(filter(None, fault))
            for fault in sorted(state.faults)
            if fault.kind not in ORDERS or state.is_manageable
        ]

    def after(self, state, *words):
        kept = (fault for fault in state.faults if tuple(filter(None, fault)) != words)
        return replace(state, faults=frozenset(kept))

    def perform(self, site, state, kind, node, *network):
        if kind in ORDERS:
            site.hafwctl(node, "node", "online", node, "--wait", "0")
        after = self.after(state, kind, node, *network)
        if kind in ("halt", "expire") and _reaches_the_servers(after):
            site.await_lease(after, 4 if "provider-dhcp" in state.features else 6)


# ---- faults that pass ---------------------------------------------------------------------------


class Reboot(Kind):
    """Cut a node's power, and start it again at once."""

    def choices(self, state):
        return _each(state.present)

    def during(self, state, node):
        return state.with_fault("off", node)

    def outage_s(self, state, active, node):
        return _voter_loss_s(state, active, node)


class Blackout(Kind):
    """Cut the power of all nodes, and start them again."""

    weight = 0.5

    def during(self, state):
        return replace(state, faults=state.faults | {Fault("off", node) for node in state.nodes})


class Kill(Kind):
    """Kill a daemon."""

    def choices(self, state):
        daemons = ("hafwd", "leased", "syncd", "raftd")
        pairs = [(node, daemon) for node in state.present for daemon in daemons]
        return [pair for pair in pairs if pair != ("wit", "syncd")]

    def outage_s(self, state, active, node, daemon):
        if daemon == "leased":
            return _voter_loss_s(state, active, node)
        return PLANNED_S

    def perform(self, site, state, node, daemon):
        site.kill(node, daemon)


class Freeze(Kill):
    """Stop a daemon for longer than a failover may take, and let it continue."""

    def perform(self, site, state, node, daemon):
        site.freeze(node, daemon)


class Crowd(Kind):
    """Fill a gateway's connection table until `status` reports it, and empty it again."""

    weight = 0.3

    def choices(self, state):
        return _each(state.present_gateways)

    def perform(self, site, state, gateway):
        site.crowd(gateway)


class Resync(Kind):
    """Make a BACKUP fetch a snapshot, by killing its hafw-syncd."""

    weight = 0.2

    def choices(self, state):
        return [()] if state.is_connected and len(state.candidates) > 1 else []

    def perform(self, site, state):
        site.kill(site.backup(state), "syncd")


class Flush(Kind):
    """Flush a gateway's nftables ruleset, as a restart of nftables.service does."""

    weight = 0.5

    def choices(self, state):
        return _each(state.present_gateways)

    def outage_s(self, state, active, gateway):
        return loss_s(state, active, gateway, DIAGNOSIS_S)

    def perform(self, site, state, gateway):
        site.network.machines[gateway].run("nft", "flush", "ruleset")


class Stray(Kind):
    """Let hosts send to the BACKUP's own address for a moment, as a flapping route does."""

    def choices(self, state):
        return [()] if len(state.present_gateways) > 1 else []

    def outage_s(self, state, active):
        return (
            DIAGNOSIS_S  # The hosts themselves send the wrong way, until the test corrects them.
        )

    def perform(self, site, state):
        site.stray(state)


class Unroute(Kind):
    """Remove the tunnel's routes for a moment, as a restart of the tunnel does."""

    weight = 2

    def outage_s(self, state, active):
        return DIAGNOSIS_S

    def perform(self, site, state):
        site.unroute(state)


class Misexport(Kind):
    """Omit a prefix from a gateway's export filters, until the group avoids that gateway."""

    weight = 20
    needs = "routed"

    def choices(self, state):
        is_due = "bgp" in state.features and "misexport" not in state.past
        gateways = state.gateways if is_due and _can_restart(state) else ()
        return [(gateway, prefix) for gateway in gateways for prefix in ("0.0.0.0/0", "::/0")]

    def perform(self, site, state, gateway, prefix):
        site.misexport(state, gateway, prefix)


class Sever(Kind):
    """Drop the relay's port on all links while no traffic needs it, until `status` reports it."""

    weight = 8
    needs = "routed"

    def choices(self, state):
        is_used = state.features & {"ecmp", "shards", "late-routers", "two-groups"}
        is_due = state.routed_segments and "sever" not in state.past
        return [()] if is_due and not (is_used or state.faults) else []

    def perform(self, site, state):
        site.sever(state)


class Swallow(Kind):
    """Let the ACTIVE gateway discard forwarded packets, until its self-test moves the group."""

    weight = 2

    def choices(self, state):
        is_tested = "no-self-test" not in state.features and not (
            state.faults or state.routed_segments
        )
        # A gateway recovers more slowly each time.
        return [()] if is_tested and "swallow" not in state.past else []

    def outage_s(self, state, active):
        return SELF_TEST_S

    def perform(self, site, state):
        site.await_failback(state)  # A failback would pass for the failover.
        site.swallow()


# ---- taking the product at its word -------------------------------------------------------------


def _is_predictable(state):
    """Return False if chance could prolong an outage, or a gateway lacks the newest policy."""
    return not state.behind and not any(fault.kind == "lossy" for fault in state.faults)


class Lose(Kind):
    """If `status` promises to survive it, remove a node, a link or a port for a moment."""

    weight = 3

    def choices(self, state):
        return list(self._losses(state))

    def draw(self, rng, state):
        if state.present != state.nodes:
            return None  # Few other steps are possible then, and this one would fill the plan.
        losses = self._losses(state)
        kind = rng.choice(("off", "off", "off", "cut", "cut", "dead"))
        chosen = [arguments for arguments, loss in losses.items() if loss.kind == kind]
        return rng.choice(chosen) if chosen else None

    def outage_s(self, state, active, *arguments):
        return inf  # The rule `promise` applies instead.

    def perform(self, site, state, *arguments):
        site.await_failback(state)
        site.lose(state, self._losses(state)[arguments])

    def _losses(self, state):
        """Return the possible losses by their arguments."""
        losses = {}
        for kind in ("off", "dead", "cut") if _is_predictable(state) else ():
            for node, network in KINDS[kind].faults(state):
                is_there = node in state.present if node else network in state.links
                if is_there and state.has_carrier(node, network):
                    losses[tuple(filter(None, (node, network)))] = Fault(kind, node, network)
        return losses


class Retire(Kind):
    """Drain a gateway whatever the faults are, and switch it off for a moment if that succeeds.

    The drain must succeed if the gateway can clearly be spared.
    """

    weight = 2

    def choices(self, state):
        has_orders = any(fault.kind in ORDERS for fault in state.faults)
        is_possible = state.is_manageable and _is_predictable(state) and not has_orders
        return _each(state.present_gateways if is_possible else ())

    def outage_s(self, state, active, gateway):
        if not _can_be_spared(state, gateway):
            return DIAGNOSIS_S  # The successor's fault may show only once it has the group.
        return FAILOVER_S if state.routed_segments else PLANNED_S

    def during(self, state, gateway):
        return state.with_fault("off", gateway) if len(state.present_gateways) > 1 else state

    def carry_out(self, site, state, gateway):
        site.retire(state, gateway, must_succeed=_can_be_spared(state, gateway))


# ---- surroundings -------------------------------------------------------------------------------


class Pause(Kind):
    """Stop all processes of a machine for longer than a lease, as a hypervisor may."""

    def choices(self, state):
        return _each(state.present)

    def outage_s(self, state, active, node):
        return _voter_loss_s(state, active, node)

    def perform(self, site, state, node):
        site.surroundings.pause(node)


class _Surrounding(Kind):
    """A step that changes the surroundings of a site without faults, at most once in a plan."""

    def variants(self, state):
        """Return the possible arguments."""
        raise NotImplementedError

    def choices(self, state):
        is_due = not state.faults and type(self).__name__.lower() not in state.past
        return self.variants(state) if is_due else []

    def carry_out(self, site, state, *arguments):
        site.await_failback(state)
        self.perform(site, state, *arguments)


def _has_a_virtual_mac(state):
    """Return True if the hosts of `TROUBLED_SEGMENT` send to a virtual MAC."""
    return TROUBLED_SEGMENT not in (
        *state.routed_segments,
        *state.groups["main"].get("own_mac", ()),
    )


class Filter(_Surrounding):
    """Filter source MACs at the port of the `active` gateway, of the `backups`, or of `all`."""

    weight = 6

    def variants(self, state):
        if "no-self-test" in state.features or not _has_a_virtual_mac(state):
            return []
        if "spare-mac" in state.features:
            return _each(("active", "backups", "all"))
        # A failback would pass for the return of the group from an untested port.
        return _each(("all",) if "preempt_after_s" in state.groups["main"] else ("backups", "all"))

    def outage_s(self, state, active, whom):
        if whom == "all":
            return inf
        return PLANNED_S if whom == "backups" and "spare-mac" in state.features else SELF_TEST_S

    def perform(self, site, state, whom):
        site.surroundings.filter(state, whom)


class Compete(_Surrounding):
    """Route a segment through an undeclared interface of the `active` gateway or the `backups`."""

    def variants(self, state):
        return [] if state.routed_segments else _each(("active", "backups"))

    def outage_s(self, state, active, whom):
        return FAILOVER_S if whom == "active" or "balance" in state.features else PLANNED_S

    def perform(self, site, state, whom):
        site.surroundings.compete(state, whom)


class Delay(_Surrounding):
    """Give the witness a round trip of so many percent of the lease."""

    weight = 2

    def variants(self, state):
        return _each(("60", "150") if "wit" in state.nodes else ())

    def outage_s(self, state, active, percent):
        return PLANNED_S if int(percent) > 100 else inf  # There the rule `promise` applies.

    def perform(self, site, state, percent):
        site.surroundings.delay(state, int(percent))


class Detour(_Surrounding):
    """Route the tunnels of a remote witness through the ACTIVE gateway."""

    weight = 20

    def variants(self, state):
        return [()] if "remote-witness" in state.features else []

    def perform(self, site, state):
        site.surroundings.detour(state)


class Mirror(_Surrounding):
    """Let a server reply to the sender's MAC, as some load balancers do."""

    weight = 3

    def variants(self, state):
        has_one_way = state.features.isdisjoint({"balance", "own-next-hop"})
        return [()] if has_one_way and _has_a_virtual_mac(state) else []

    def perform(self, site, state):
        site.surroundings.mirror(state)


class Replug(_Surrounding):
    """Replug a cable or reboot a node, behind a switch that blocks new ports for a while."""

    weight = 1.5

    def variants(self, state):
        ports = [
            (node, segment)
            for node, segment in KINDS["mute"].choices(state)
            if node != PROVIDER and not excuses.is_optional(state, "main", segment)
        ]
        return ports + KINDS["isolate"].choices(state)

    def outage_s(self, state, active, node, segment=""):
        if "preempt_after_s" in state.groups["main"]:
            active = {**active, "main": state.groups["main"]["order"][0]}
        return loss_s(state, active, node)

    def perform(self, site, state, node, segment=""):
        site.surroundings.replug(state, node, segment)


class Split(Kind):
    """Let the nodes part as a story of `tests.site.splits` says, and return in some order."""

    weight = 0

    def choices(self, state):
        return [] if state.faults else list(product(splits.stories_for(state), splits.RETURNS))

    def after(self, state, story, order):
        if not splits.STORIES[story].editors:
            return state
        return replace(splits.merged(state), earlier_policy=None)

    def perform(self, site, state, story, order):
        site.await_failback(state)
        site.split(state, splits.STORIES[story], order)


class Break(_Surrounding):
    """Let the service fail on `all` gateways, or on all but the ACTIVE one or a BACKUP.

    The remaining gateway must hold the group and refuse a drain.
    """

    weight = 0

    def variants(self, state):
        return _each(("active", "backups", "all") if "services" in state.features else ())

    def perform(self, site, state, whom):
        spared = {"active": site.backup(state), "backups": site.active["main"], "all": None}
        site.services.break_all_but(state, spared[whom])


# ---- operations ---------------------------------------------------------------------------------


class Move(Kind):
    """Move a group."""

    weight = 2

    def choices(self, state):
        groups = state.groups if state.is_connected else ()
        return [(group, gateway) for group in groups for gateway in _fittest(state, group)]

    def perform(self, site, state, group, gateway):
        site.hafwctl(gateway, "group", "move", group, gateway, "--yes", "--wait", "10")


class _OnAGateway(Kind):
    """A change of the policy or of a live list, which absent gateways miss."""

    def choices(self, state):
        return _each(state.present_gateways if state.is_manageable else ())

    def changed(self, state, features, earlier_policy):
        behind = frozenset(state.gateways) - set(state.present)
        return replace(state, features=features, earlier_policy=earlier_policy, behind=behind)


class Apply(_OnAGateway):
    """Edit the policy in a gateway's /etc/hafw, and apply it."""

    weight = 2
    switches = "apply"

    def after(self, state, gateway, *names):
        earlier = state.features & changed_by("apply")
        return self.changed(state, state.features ^ set(names), earlier)

    def perform(self, site, state, gateway, *names):
        site.apply_in_place(gateway, state.features, set(names))


class Deploy(Apply):
    """Apply an edited policy from a working copy."""

    weight = 1

    def perform(self, site, state, gateway, *names):
        site.apply_copy(gateway, state.features ^ set(names))


class Trial(_OnAGateway):
    """Apply a policy on trial, and let the trial run out."""

    weight = 0.5
    switches = "apply"

    def during(self, state, gateway, *names):
        return replace(state, features=state.features ^ set(names))

    def after(self, state, gateway, *names):
        return self.changed(state, state.features, None)

    def perform(self, site, state, gateway, *names):
        site.try_policy(gateway, state.features ^ set(names), state.present_gateways)


class Curfew(_OnAGateway):
    """Apply hours that end soon, and let them end: `curfew gw1` or `curfew gw1 reboot gw2`.

    A fault strikes at that very moment, before any gateway has ended the connections.
    """

    weight = 2

    def choices(self, state):
        if "hours" in state.features:
            return []
        faults = [()]
        for gateway in state.gateways if not state.faults else ():
            faults += [("reboot", gateway), ("kill", gateway, "hafwd")]
        return [(*gateway, *fault) for gateway, fault in product(super().choices(state), faults)]

    def during(self, state, gateway, *fault):
        return KINDS[fault[0]].during(state, *fault[1:]) if fault else state

    def after(self, state, gateway, *fault):
        earlier = state.features & changed_by("apply")
        return self.changed(state, state.features | {"hours"}, earlier)

    def outage_s(self, state, active, gateway, *fault):
        return KINDS[fault[0]].outage_s(state, active, *fault[1:]) if fault else PLANNED_S

    def carry_out(self, site, state, gateway, *fault):
        site.await_failback(state)
        site.await_curfew(state, gateway)
        if fault:
            KINDS[fault[0]].carry_out(site, state, *fault[1:])


class Rollback(_OnAGateway):
    """Return to the policy before the last apply."""

    weight = 6

    def choices(self, state):
        return [] if state.earlier_policy is None else super().choices(state)

    def after(self, state, gateway):
        features = state.features - changed_by("apply") | state.earlier_policy
        return self.changed(state, features, None)

    def perform(self, site, state, gateway):
        site.hafwctl(gateway, "config", "rollback")


class Set(_OnAGateway):
    """Add a source to a live list, or remove it."""

    switches = "set"

    def after(self, state, gateway, *names):
        return self.changed(state, state.features ^ set(names), state.earlier_policy)

    def perform(self, site, state, gateway, *names):
        for name in names:
            verb = "del" if name in state.features else "add"
            site.hafwctl(gateway, "set", verb, name, *LISTED[name].addresses)


def _devices(state):
    return state.devices if "devices" in state.features else ()


class Ban(_OnAGateway):
    """Block a device by its `name`, `mac`, `ipv4` or `ipv6` address: `ban gw1 phone name`.

    If the device is blocked already, unblock it.
    """

    weight = 10
    needs = "devices"

    def choices(self, state):
        found = []
        for (gateway,), device in product(super().choices(state), _devices(state)):
            ways = ["mac", "name"] if device.name in NAMED_DEVICES else ["mac"]
            if device.is_awake and not device.is_blocked and state.passes(gateway, "lan"):
                ways += ["ipv4", "ipv6"]  # The gateway has to ask who has the address.
            found += [(gateway, device.name, way) for way in ways]
        return found

    def after(self, state, gateway, name, way):
        changed = self.changed(state, state.features, state.earlier_policy)
        return changed.with_device(name, is_blocked=not state.device(name).is_blocked)

    def perform(self, site, state, gateway, name, way):
        device = state.device(name)
        ipv4, ipv6 = Place("lan", device.number).addresses
        which = {"name": name, "mac": DEVICE_MACS[name], "ipv4": ipv4, "ipv6": ipv6}[way]
        site.hafwctl(gateway, "host", "unblock" if device.is_blocked else "block", which)


class Roam(Kind):
    """Give a device the addresses with another host number: `roam phone 32`.

    A device that has them gets the first one's in exchange, even if it sleeps.
    """

    weight = 6
    needs = "devices"

    def choices(self, state):
        pairs = product(_devices(state), DEVICE_NUMBERS)
        return [(device.name, str(number)) for device, number in pairs if number != device.number]

    def after(self, state, name, number):
        after = state.with_device(name, number=int(number))
        for other in state.devices:
            if other.number == int(number):
                after = after.with_device(other.name, number=state.device(name).number)
        return after


class Sleep(Kind):
    """Let a device leave the network, or return to it."""

    weight = 4
    needs = "devices"

    def choices(self, state):
        return _each(device.name for device in _devices(state))

    def after(self, state, name):
        return state.with_device(name, is_awake=not state.device(name).is_awake)


def _other_lease(lease, part):
    [other] = {getattr(each, part) for each in LEASES} - {getattr(lease, part)}
    return lease._replace(**{part: other})


class Renumber(_OnAGateway):
    """Let the provider replace the line's `address` or its `prefix` at the next renewal.

    Only the connections of the old one may end. Only the new flows that need the new one may wait,
    for 10 s.
    """

    weight = 10
    needs = "provider"
    FEATURES = (("address", "provider-dhcp"), ("prefix", "provider-prefix"))

    def choices(self, state):
        if not (state.is_connected and _reaches_the_servers(state)):
            return []
        return _each(part for part, name in self.FEATURES if name in state.features)

    def after(self, state, part):
        changed = self.changed(state, state.features, state.earlier_policy)
        return replace(changed, lease=_other_lease(state.lease, part))

    def carry_out(self, site, state, part):
        site.renumber(self.after(state, part), 4 if part == "address" else 6)


class Trouble(_OnAGateway):
    """Let the provider fail for a while, and then serve the site only once it has asked again.

    Meanwhile the line is `alone`, or the second uplink works `beside` it.
    """

    weight = 4
    needs = "provider-dhcp"
    KINDS = ("forgets", "renumbers", "refuses", "restarts")

    def choices(self, state):
        if "provider-dhcp" not in state.features or state.faults:
            return []
        return list(product(self.KINDS, ("alone", "beside")))

    def during(self, state, kind, way):
        return state.with_fault("dead", "", UPLINKS[1]) if way == "alone" else state

    def after(self, state, kind, way):
        if kind != "renumbers":
            return state
        lease = state.lease
        for part, name in Renumber.FEATURES:
            if name in state.features:
                lease = _other_lease(lease, part)
        return replace(state, lease=lease)

    def outage_s(self, state, active, kind, way):
        return inf  # The step has its own bound.

    def carry_out(self, site, state, *arguments):
        site.await_failback(state)
        states = state, self.during(state, *arguments), self.after(state, *arguments)
        site.trouble(states, arguments[0])


class Redial(_OnAGateway):
    """End the PPPoE session, and give the next one the `same` address or a `new` one.

    The cause is a `hangup` by the provider, a `move`, or a `reboot` of the ACTIVE gateway. The
    steps of these names cover the last two with the same address.
    """

    weight = 14
    needs = "provider-pppoe"

    def choices(self, state):
        holders = state.holders("main")
        is_up = holders and all(state.works(gateway, LINE.segment) for gateway in holders)
        if not (state.has_pppoe and state.is_connected and is_up):
            return []
        hangups = [("hangup", "same"), ("hangup", "new")]
        return hangups if state.faults else [*hangups, ("move", "new"), ("reboot", "new")]

    def after(self, state, cause, address):
        changed = self.changed(state, state.features, state.earlier_policy)
        if address == "same":
            return state
        return replace(changed, lease=_other_lease(state.lease, "address"))

    def outage_s(self, state, active, cause, address):
        return _voter_loss_s(state, active, active["main"]) if cause == "reboot" else PLANNED_S

    def carry_out(self, site, state, cause, address):
        site.await_failback(state)
        site.redial(self.after(state, cause, address), cause)


class Revise(_OnAGateway):
    """Edit the service's file on a gateway, and apply it.

    The edit is `valid`, or on another gateway `invalid` for the check, `fatal` for the reload, or
    `missed` because that gateway is off for a moment.
    """

    weight = 2
    FLAWS = ("invalid", "fatal")

    def choices(self, state):
        if "services" not in state.features or not state.is_manageable:
            return []
        if any(fault.kind == "crash" for fault in state.faults):
            return []  # The service would fail with the new file too, which undoes the revision.
        edits = ["valid"]
        if len(state.present_gateways) > 1:
            edits += self.FLAWS
        if not state.faults:
            edits += ["missed", "missed"]  # It is drawn twice as often.
        return list(product(state.present_gateways, edits))

    def after(self, state, gateway, edit):
        edition = state.edition + (edit not in self.FLAWS)
        return replace(self.changed(state, state.features, None), edition=edition)

    def perform(self, site, state, gateway, edit):
        if edit == "valid":
            site.services.revise(state, gateway)
        elif edit == "missed":
            site.await_failback(state)
            site.services.revise_without_a_peer(state, gateway)
        else:
            site.services.revise_in_vain(state, gateway, edit)


class Edit(Kind):
    """Edit cluster.yaml and restart the nodes in turn.

    `hafwctl check` must refuse a file that lacks something that the policy in force needs.
    """

    weight = 2
    switches = "edit"

    def choices(self, state):
        return [()] if _can_restart(state) else []

    def after(self, state, *names):
        features = state.features ^ set(names)
        return state if self._is_refused(features) else replace(state, features=features)

    def perform(self, site, state, *names):
        features = state.features ^ set(names)
        site.edit_cluster(features, is_refused=self._is_refused(features))

    def _is_refused(self, features):
        policy = features & changed_by("apply")
        return not compatible(features) and compatible(features - policy)


class Configure(Kind):
    """Edit both files on a gateway, and apply them as one revision of the cluster."""

    weight = 3
    switches = "configure"

    def choices(self, state):
        return _each(state.gateways if _can_restart(state) else ())

    def after(self, state, gateway, *names):
        return replace(state, features=state.features ^ set(names), earlier_policy=None)

    def perform(self, site, state, gateway, *names):
        site.apply_revision(gateway, state.features ^ set(names))


class Draft(Kind):
    """Cut the power while a node's files have an edit: `draft gw1 half-typed reboot`.

    The edit is `unapplied`, `half-typed`, `on-trial`, or that of a trial which has `expired`.

    The edit must not come into force.
    """

    TRIALS = ("on-trial", "expired")

    def choices(self, state):
        edits = [(node, "half-typed") for node in state.present]
        edits += [(node, "unapplied") for node in state.present]
        if _can_restart(state):
            edits += [(gateway, trial) for gateway in state.gateways for trial in self.TRIALS]
        return [(*edit, fault) for edit in edits for fault in ("reboot", "blackout")]

    def during(self, state, node, edit, fault):
        return KINDS[fault].during(state, *self._target(node, fault))

    def after(self, state, node, edit, fault):
        return replace(state, earlier_policy=None) if edit in self.TRIALS else state

    def outage_s(self, state, active, node, edit, fault):
        return KINDS[fault].outage_s(state, active, *self._target(node, fault))

    def carry_out(self, site, state, node, edit, fault):
        with site.draft(state, node, edit):
            KINDS[fault].carry_out(site, state, *self._target(node, fault))

    def _target(self, node, fault):
        return (node,) if fault == "reboot" else ()


class Restart(Kind):
    """Restart all nodes in turn, with one command."""

    weight = 0.5

    def choices(self, state):
        return _each(state.gateways if _can_restart(state) else ())

    def perform(self, site, state, gateway):
        site.hafwctl(gateway, "cluster", "restart", "--yes")


class Rotate(Kind):
    """Rotate the sync key."""

    weight = 0.5

    def choices(self, state):
        return [()] if state.is_connected and state.present_gateways == state.gateways else []

    def perform(self, site, state):
        site.rotate_key(state.gateways)


class Replace(Reboot):
    """Destroy a node, and put an empty machine in its place."""

    weight = 0.7

    def choices(self, state):
        # Setup refuses a gateway whose kernel has no real PPPoE.
        nodes = [node for node in state.nodes if node == "wit" or not state.has_pppoe]
        return _each(nodes if _can_restart(state) else ())

    def after(self, state, node):
        return replace(state, earlier_policy=None)

    def carry_out(self, site, state, node):
        site.follow(self.during(state, node))
        site.replace(node, state)


class Upgrade(Kind):
    """Upgrade from the last release. The site starts with that release if this step is first."""

    weight = 8

    def choices(self, state):
        is_released = not any(FEATURES[name].unreleased for name in state.features)
        return [()] if is_released and not state.past else []

    def perform(self, site, state):
        site.upgrade()


# ---- a fault during an operation ----------------------------------------------------------------


class Strike(Kind):
    """A fault in the middle of an operation: `strike 2 reboot gw1 during move main gw2`.

    The number says how many lines the nodes log before the fault strikes. Unlike a delay, it means
    the same on a busy machine. A snapshot is held up until the fault has struck.

    If the command fails, the site must settle in the old or the new state, and the command must
    succeed when it is repeated.
    """

    weight = 5
    FAULTS = ("reboot", "kill", "freeze")
    LINES_MAX = (("move", 3), ("deploy", 4), ("configure", 20), ("restart", 60), ("resync", 1))

    def parts(self, *arguments):
        """Return the fault and the operation."""
        middle = arguments.index("during")
        return arguments[1:middle], arguments[middle + 1 :]

    def accepts(self, state, *arguments):
        if "during" not in arguments[2:-1] or not arguments[0].isdecimal():
            return False
        fault, operation = self.parts(*arguments)
        if not fault or fault[0] not in self.FAULTS or operation[0] not in dict(self.LINES_MAX):
            return False
        is_whole = state.is_connected and state.present == state.nodes
        return is_whole and all(outcome(state, step) for step in (fault, operation))

    def draw(self, rng, state):
        fault = rng.choice(self.FAULTS)
        operation, lines_max = rng.choice(self.LINES_MAX)
        target = KINDS[fault].draw(rng, state)
        arguments = KINDS[operation].draw(rng, state)
        if target is None or arguments is None:
            return None
        return (str(rng.randint(1, lines_max)), fault, *target, "during", operation, *arguments)

    def during(self, state, *arguments):
        fault, _ = self.parts(*arguments)
        return outcome(state, fault)[0]

    def after(self, state, *arguments):
        _, operation = self.parts(*arguments)
        # Repeating the operation may add a second generation, which a rollback would undo.
        return replace(outcome(state, operation)[1], earlier_policy=None)

    def outage_s(self, state, active, *arguments):
        fault, operation = self.parts(*arguments)
        alone_s = KINDS[fault[0]].outage_s(state, active, *fault[1:])
        if operation[0] == "deploy":
            return alone_s
        return max(alone_s, FAILOVER_S if operation[0] == "move" else DIAGNOSIS_S)

    def carry_out(self, site, state, *arguments):
        fault, operation = self.parts(*arguments)
        if operation[0] == "move" and site.active.get(operation[1]) == operation[2]:
            # A move to the holder would end at once.
            others = [name for name in _fittest(state, operation[1]) if name != operation[2]]
            operation = (*operation[:2], others[0]) if others else operation

        def strike():
            KINDS[fault[0]].carry_out(site, state, *fault[1:])

        def operate():
            KINDS[operation[0]].perform(site, state, *operation[1:])

        if operation[0] == "resync":
            site.interrupt_snapshot(operate, strike)
        elif not site.interrupt(operate, strike, int(arguments[0])):
            site.recover(state, self.after(state, *arguments))
            operate()
