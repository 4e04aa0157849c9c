"""The stories of the step `split`, in which the nodes part and then return in some order. Pure.

A story names roles instead of nodes, because a plan does not know which gateway is ACTIVE. The
site settles after each scene, so the model knows who has been given a pledge.

After the scenes of `split STORY ORDER`, the absent nodes return `together`, `gateway-first` or
`third-first`; the third node is the witness or gw3. The *rack* is a second set of switches without
hosts. Some connections date from before the split, others from its last scene, and all must
survive the return.

The first six stories depend on a pledge, and need the feature `lease.alone_after_s`. The BACKUP
takes over by `node run-alone`, but with the quorum `take-over` or `two-node` it must do so by
itself.

- `all-apart`: The third node is cut off, and then the BACKUP. The ACTIVE gateway continues.
- `majority-apart`: The other two nodes move to the rack in turn, where they must not elect a
  gateway.
- `sole-voter-reboots`: As `all-apart`, and the ACTIVE gateway then reboots.
- `sole-voter-apart`: The gateway with the pledge moves to the rack. The other two nodes must not
  elect a gateway.
- `sole-voter-dies`: The ACTIVE gateway dies while the BACKUP is off. The BACKUP boots and takes
  over.
- `stale-pledge`: The gateway with the pledge dies, and the BACKUP takes over. The dead gateway
  boots where the hosts hear it but no node does, as with old keys.
- `rack-off`: The ACTIVE gateway and the third node lose their power, and the BACKUP takes over.
- `rack-boots-apart`: As `rack-off`, and both then boot in the rack.
- `rack-edits-first`, `rack-edits-last`: Both move to the rack, the BACKUP takes over, and each
  side applies a revision. The later policy must prevail, and the earlier side's change of a
  service must stay. Every gateway must report the conflict, and `config show` must have the
  overruled revision, until it is acknowledged.

A gateway in the rack may be ACTIVE beside the holder only after `run-alone`, with `take-over`, or
with `two-node`. When it returns, the overlap must end within two leases and three heartbeats, or
with `two-node` one lease less. If its revision is the earlier one, a probe that only this revision
allows is a leak from three heartbeats after the return.
"""

from dataclasses import replace
from typing import NamedTuple

from tests.site import excuses
from tests.site.model import Fault

RETURNS = ("gateway-first", "third-first", "together")
OVERRULED, PREVAILING = "no-smtp", "ports-in-rules"
"""The features that the earlier and the later of two separate revisions switch."""


class Roles(NamedTuple):
    """The holder of the first group, another gateway, and the third node if there is one."""

    active: str
    backup: str
    third: str = ""


class Scene(NamedTuple):
    """The kind of fault that each role has, and the role that may forward without a majority."""

    active: str = ""
    backup: str = ""
    third: str = ""
    alone: str = "active"


class Story(NamedTuple):
    """The scenes before the nodes return."""

    scenes: tuple[Scene, ...]
    editors: tuple[str, ...] = ()
    """The roles that each apply a revision in the last scene, in this order."""

    @property
    def needs_a_pledge(self):
        return self.scenes[0].alone == "active"

    @property
    def replaces_the_holder(self):
        return self.scenes[-1].alone == "backup"


_NO_THIRD = Scene(third="isolate")
_ALL_APART = Scene(backup="apart", third="isolate")
_SOLE_VOTER_OFF = Scene(active="off", third="isolate", alone="backup")
_RACK_OFF = Scene(active="off", third="off", alone="backup")
_RACK_APART = Scene(active="apart", third="apart", alone="backup")
STORIES = {
    "all-apart": Story((_NO_THIRD, _ALL_APART)),
    "majority-apart": Story((Scene(backup="apart"), Scene(backup="apart", third="apart"))),
    "sole-voter-reboots": Story(
        (_NO_THIRD, _ALL_APART, _ALL_APART._replace(active="off"), _ALL_APART)
    ),
    "sole-voter-apart": Story(
        (_NO_THIRD, Scene(active="apart", third="isolate"), Scene(active="apart"))
    ),
    "sole-voter-dies": Story(
        (Scene(backup="off"), Scene(active="off", backup="off"), Scene("off", alone="backup"))
    ),
    "stale-pledge": Story(
        (_NO_THIRD, _SOLE_VOTER_OFF, _SOLE_VOTER_OFF._replace(active="unheard"))
    ),
    "rack-off": Story((_RACK_OFF,)),
    "rack-boots-apart": Story((_RACK_OFF, _RACK_APART)),
    "rack-edits-first": Story((_RACK_APART,), editors=("active", "backup")),
    "rack-edits-last": Story((_RACK_APART,), editors=("backup", "active")),
}
_WITHOUT_A_THIRD = ("all-apart", "rack-boots-apart", "rack-edits-first", "rack-edits-last")
_WITH_ROUTERS = ("all-apart", "majority-apart", "rack-off")


def stories_for(state):
    """Return the names of the stories that fit a site's features."""
    if excuses.has_no_third_vote(state):
        return [] if state.routed_segments else list(_WITHOUT_A_THIRD)
    names = list(_WITH_ROUTERS if state.routed_segments else STORIES)
    if state.falls_back:
        names.remove("sole-voter-apart")  # The BACKUP would take over, as in other stories.
    if "lease.alone_after_s" in state.features and "quorum-strict" not in state.features:
        return names
    return [name for name in names if not STORIES[name].needs_a_pledge]


def roles_of(state, holder):
    return Roles(holder, *(node for node in state.nodes if node != holder))


def parting(state, story, roles):
    """Return the state of each scene that changes something."""
    states = []
    for scene in story.scenes:
        faults = set()
        for role, node in roles._asdict().items():
            if node and (kind := getattr(scene, role)):
                faults.add(Fault(kind, node))
        if faults:
            alone = getattr(roles, scene.alone)
            states.append(replace(state, faults=frozenset(faults), alone=alone))
    return states


def merged(state):
    """Return the state once both sides' revisions are known.

    Both have changed the policy, so the later one prevails. Only the earlier one has changed the
    service's file, so that change stays.
    """
    edition = state.edition + ("services" in state.features)
    return replace(state, features=state.features ^ {PREVAILING}, edition=edition)


def returning(state, order, roles, met):
    """Return the state after each return. Once two gateways meet, they have the files of `met`."""
    files = {"features": met.features, "edition": met.edition}
    whole = replace(state, faults=frozenset(), alone="", **files)
    if order == "together" or len(state.faults) == 1:
        return [whole]
    third = frozenset(fault for fault in state.faults if fault.node == roles.third)
    partly = replace(state, faults=third if order == "gateway-first" else state.faults - third)
    if len(partly.present_gateways) > 1:
        partly = replace(partly, **files)
    return [partly, whole]
