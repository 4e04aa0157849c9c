"""The kinds of step: operations and faults.

A step is a tuple of words, such as `("cut", "gw1", "wan")`. Its kind says when the step is
possible and what the model expects of it, which is pure. Only `perform` acts on the site.
"""

from dataclasses import replace

from tests.site.features import FEATURES, LISTED, SERVICE, changed_by, compatible
from tests.site.model import ORDERS, PROVIDER, Fault
from tests.site.paths import LINKS, UPLINKS

KINDS: dict[str, "Kind"] = {}


class Kind:
    """A kind of step. A subclass registers itself under its name in lower case."""

    weight = 1.0
    """How often the kind is drawn, compared with others."""
    switches = ""
    """If set, the arguments end with some of the features that have this `changed_by`."""

    def __init_subclass__(cls):
        if not cls.__name__.startswith("_"):
            KINDS[cls.__name__.lower()] = cls()

    def choices(self, state):
        """Return the possible arguments, apart from features."""
        return [()]

    def during(self, state, *arguments):
        """Return the state that the site passes through."""
        return state

    def after(self, state, *arguments):
        return state

    def perform(self, site, state, *arguments):
        """Carry out the step. The network has already been given the faults of `after`."""


def outcome(state, step):
    """Return the states during and after a step, or None if the step is not possible."""
    name, *arguments = step
    if (kind := KINDS.get(name)) is None:
        return None
    switched = [word for word in arguments if word in changed_by(kind.switches)]
    fixed = tuple(arguments[: len(arguments) - len(switched)])
    if fixed not in kind.choices(state) or bool(switched) != bool(kind.switches):
        return None
    during, after = kind.during(state, *arguments), kind.after(state, *arguments)
    if not (compatible(during.features) and compatible(after.features)):
        return None
    after = replace(after.caught_up(), is_new=False)
    return (
        (during, after) if after.is_covered and (during.is_covered or not state.behind) else None
    )


def _each(values):
    return [(value,) for value in values]


def _fittest(state, group):
    """Return the gateways to which a group can be moved from wherever it is."""
    return [
        gateway
        for gateway in state.candidates
        if not state.has("drain", gateway)
        and all(
            state.handicap(gateway, group) <= state.handicap(other, group)
            and state.unplugged(gateway, group) <= state.unplugged(other, group)
            for other in state.candidates
        )
    ]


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

    def _is_new(self, state, node, network):
        return not any((each.node, each.network) == (node, network) for each in state.faults)


def _segment_ports(state):
    return [(gateway, segment) for gateway in state.gateways for segment in state.segments]


class Cut(_Lasting):
    """Pull a cable."""

    weight = 2

    def faults(self, state):
        return _segment_ports(state) + [(node, link) for node in state.nodes for link in LINKS]


class Dead(_Lasting):
    """Switch off the switch of a segment or link."""

    def faults(self, state):
        return [("", network) for network in (*state.segments, *LINKS)]


class Mute(_Lasting):
    """Drop all frames on a port that keeps its carrier: a gateway's, or a provider's router's."""

    def faults(self, state):
        checked = "no-upstream" not in state.features
        # A routed segment has no heartbeats, so only an upstream check can notice this fault.
        ports = [
            at for at in _segment_ports(state) if checked or at[1] not in state.routed_segments
        ]
        return ports + [(PROVIDER, uplink) for uplink in UPLINKS if checked]


class Remove(_Lasting):
    """Delete a gateway's interface."""

    def faults(self, state):
        return _segment_ports(state)


class Fail(_Lasting):
    """Make a gateway's command check fail."""

    weight = 2

    def faults(self, state):
        return [(gateway, SERVICE) for gateway in state.gateways if "checks" in state.features]


class Off(_Lasting):
    """Cut a node's power."""

    def faults(self, state):
        return [(node, "") for node in state.nodes]


class Isolate(_Lasting):
    """Drop all frames of a node. Without a third vote, that is a documented split brain."""

    weight = 0.5

    def faults(self, state):
        return [] if "two-node" in state.features else [(node, "") for node in state.nodes]


class Drain(_Lasting):
    """Drain a gateway, if another can take its groups."""

    weight = 0.7

    def faults(self, state):
        return [
            (gateway, "")
            for gateway in state.present_gateways
            if state.is_manageable
            and all(set(_fittest(state, group)) - {gateway} for group in state.groups)
        ]

    def perform(self, site, state, gateway):
        site.hafwctl(gateway, "node", type(self).__name__.lower(), gateway, "--yes")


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


# ---- faults that pass ---------------------------------------------------------------------------


class Reboot(Kind):
    """Cut a node's power, and start it again at once."""

    def choices(self, state):
        return _each(state.present)

    def during(self, state, node):
        return state.with_fault("off", node)


class Blackout(Kind):
    """Cut the power of all nodes, and start them again."""

    weight = 0.5

    def during(self, state):
        return replace(state, faults=state.faults | {Fault("off", node) for node in state.nodes})


class Kill(Kind):
    """Kill a daemon."""

    def choices(self, state):
        daemons = ("hafwd", "leased", "syncd", "raftd")
        return [(gateway, daemon) for gateway in state.present_gateways for daemon in daemons]

    def perform(self, site, state, gateway, daemon):
        site.kill(gateway, daemon)


class Flush(Kind):
    """Flush a gateway's nftables ruleset, as a restart of nftables.service does."""

    weight = 0.5

    def choices(self, state):
        return _each(state.present_gateways)

    def perform(self, site, state, gateway):
        site.network.machines[gateway].run("nft", "flush", "ruleset")


class Stray(Kind):
    """Let hosts send to the BACKUP's own address for a moment, as a flapping route does."""

    def choices(self, state):
        return [()] if len(state.present_gateways) > 1 else []

    def perform(self, site, state):
        site.stray(state)


class Swallow(Kind):
    """Let the ACTIVE gateway discard forwarded packets, until its self-test moves the group."""

    weight = 2

    def choices(self, state):
        is_tested = "self-test" in state.features and not (state.faults or state.routed_segments)
        return [()] if is_tested and not state.has_swallowed else []

    def after(self, state):
        return replace(state, has_swallowed=True)

    def perform(self, site, state):
        if "preempt_after_s" in state.groups["main"]:  # A failback would pass for the failover.
            site.fail_back(state.groups["main"]["order"][0])
        site.swallow()


# ---- operations ---------------------------------------------------------------------------------


class Move(Kind):
    """Move a group."""

    weight = 2

    def choices(self, state):
        groups = state.groups if state.is_manageable else ()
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
        if "both-uplinks" in set(names) - state.features:
            # The trial would allow them and the restored policy would not, so they are ended.
            site.reopen_on_first_uplink(state)


class Rollback(_OnAGateway):
    """Return to the policy before the last apply."""

    def choices(self, state):
        return [] if state.earlier_policy is None else super().choices(state)

    def after(self, state, gateway):
        features = state.features - changed_by("apply") | state.earlier_policy
        return self.changed(state, features, None)

    def perform(self, site, state, gateway):
        site.hafwctl(gateway, "policy", "rollback")


class Set(_OnAGateway):
    """Add a source to a live list, or remove it."""

    switches = "set"

    def after(self, state, gateway, *names):
        return self.changed(state, state.features ^ set(names), state.earlier_policy)

    def perform(self, site, state, gateway, *names):
        for name in names:
            verb = "del" if name in state.features else "add"
            site.hafwctl(gateway, "set", verb, name, *LISTED[name].addresses)


class Edit(Kind):
    """Edit cluster.yaml and restart the nodes in turn, which the manual allows without faults.

    `hafwctl check` must refuse a file that lacks something that the policy in force needs.
    """

    weight = 2
    switches = "edit"

    def choices(self, state):
        return [] if state.faults else [()]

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
        return [] if state.faults else _each(state.gateways)

    def after(self, state, gateway, *names):
        return replace(state, features=state.features ^ set(names), earlier_policy=None)

    def perform(self, site, state, gateway, *names):
        site.apply_revision(gateway, state.features ^ set(names))


class Restart(Kind):
    """Restart all nodes in turn, with one command."""

    weight = 0.5

    def choices(self, state):
        return [] if state.faults else _each(state.gateways)

    def perform(self, site, state, gateway):
        site.hafwctl(gateway, "cluster", "restart", "--yes")


class Upgrade(Kind):
    """Upgrade from the last release. The site starts with that release if this step is first."""

    weight = 4

    def choices(self, state):
        is_released = not any(FEATURES[name].unreleased for name in state.features)
        # In that release, flows that use the group's routes die when they are handed off.
        is_safe = not {"balance", "routes"} <= state.features
        return [()] if state.is_new and is_released and is_safe else []

    def perform(self, site, state):
        site.upgrade()
