"""The voter of one group: the PaxosLease acceptor (arXiv 1209.4187 §3), with growing epochs.

A ballot is an epoch (`hafw.base.human.make_epoch`: era, counter, node), so the ballots of two
nodes differ and compare as integers. Mutual exclusion rests on this invariant:

*After this voter has granted a lease of T, it grants and promises nothing to another node until
T(1+ε) later by its own clock, or until that lease is released to that node.*

A refused request does not raise the promised epoch, so a gateway that merely missed the holder's
renewals cannot disturb them. The holder's own node may claim a higher epoch at any time.

The acceptor keeps nothing over a restart. A restarted voter votes for nobody for M(1+ε), where M
is at least the longest lease. It has also raised its era on disk, so it refuses every epoch
granted before. The caller enforces the wait and raises the era, because both apply to the whole
node.
"""

from __future__ import annotations

from cluster.lease.events import LeaseParams
from cluster.lease.wire import (
    LeaseAccepted,
    LeaseNack,
    LeasePrepare,
    LeaseRelease,
    Promise,
    Propose,
)
from hafw.base.human import epoch_node


class Acceptor:
    """The Paxos acceptor of one group: what this voter has promised and granted."""

    def __init__(self, group: int, params: LeaseParams) -> None:
        self.group = group
        self._params = params
        self.promised = 0
        self.accepted_epoch = 0
        self.holder = 0
        self.opened = False
        self.in_set = False
        """True if the last grant was made in the current voter set."""
        self.until_ns = 0
        self.released = False
        self.released_to = 0
        self.given: LeaseRelease | None = None
        """The last release to a specific node, kept until a later lease is known to have
        opened.
        """
        self._dead_epoch = 0
        self._waived_epoch = 0
        """The last epoch that was first granted without the check of its era."""

    def live(self, now_ns: int) -> bool:
        """Return True if the granted lease has not expired yet, even if it was released."""
        return self.holder != 0 and now_ns < self.until_ns

    def blocks(self, node: int, now_ns: int) -> int:
        """Return for how many nanoseconds another node's lease still blocks `node`, or 0."""
        if not self.live(now_ns) or self.holder == node:
            return 0
        if self.released and self.released_to in (0, node):
            return 0
        return self.until_ns - now_ns

    def running_for(self, now_ns: int) -> int:
        """Return the node whose lease is neither expired nor released, or 0."""
        return self.holder if self.live(now_ns) and not self.released else 0

    def prepare(
        self, sender: int, ask: LeasePrepare, *, era: int, now_ns: int
    ) -> Promise | LeaseNack:
        """Answer a prepare request with a promise or a refusal. Repeats get the same answer."""
        if self._refuses(sender, ask.epoch, era=era, now_ns=now_ns):
            return self._nack(ask.epoch, era=era, left_ns=self.blocks(sender, now_ns))
        self.promised = ask.epoch
        return Promise(
            group=self.group,
            epoch=ask.epoch,
            era=era,
            last_epoch=self.accepted_epoch,
            last_holder=self.holder,
            last_opened=self.opened,
            last_in_set=self.in_set and self.accepted_epoch != self._waived_epoch,
            given=self.given,
        )

    def propose(
        self, sender: int, ask: Propose, *, era: int, now_ns: int
    ) -> LeaseAccepted | LeaseNack:
        """Answer a request for a lease or a renewal with a grant or a refusal."""
        if (
            self._refuses(sender, ask.epoch, era=era, now_ns=now_ns)
            # A renewal that was in flight when its lease was released.
            or ask.epoch <= self._dead_epoch
        ):
            return self._nack(ask.epoch, era=era, left_ns=self.blocks(sender, now_ns))
        until_ns = now_ns + self._params.longer(ask.lease_ns)
        if self.holder == sender:
            # A node may still use an earlier, longer grant.
            until_ns = max(until_ns, self.until_ns)
        if self.accepted_epoch != ask.epoch:
            self.opened = False
            self.released = False
        self.promised = self.accepted_epoch = ask.epoch
        self.holder = sender
        self.in_set = True
        self.opened = self.opened or ask.opened
        if self.opened:
            self.given = None
        self.until_ns = until_ns
        return LeaseAccepted(group=self.group, epoch=ask.epoch, request=ask.request)

    def propose_in_any_era(
        self, sender: int, ask: Propose, *, now_ns: int
    ) -> LeaseAccepted | LeaseNack:
        """Answer as `propose` does, but without comparing eras (`NodeView.waives_era`).

        An earlier process of this voter may have granted a higher epoch, so later promises do not
        offer this grant as evidence that a lease is contiguous.
        """
        known_epoch = self.accepted_epoch
        answer = self.propose(sender, ask, era=0, now_ns=now_ns)
        if self.accepted_epoch != known_epoch:
            self._waived_epoch = self.accepted_epoch
        return answer

    def would_renew(self, epoch: int, now_ns: int) -> bool:
        """Return True if a renewal of `epoch` would be granted, and change only `until_ns`."""
        is_latest = self.promised == self.accepted_epoch == epoch > self._dead_epoch
        return is_latest and self.opened and self.in_set and bool(self.running_for(now_ns))

    def extend(self, granted_ns: int, lease_ns: int) -> None:
        """Record that such a renewal for `lease_ns` was granted at `granted_ns`."""
        self.until_ns = max(self.until_ns, granted_ns + self._params.longer(lease_ns))

    def refuse(self, epoch: int, *, era: int, now_ns: int) -> LeaseNack:
        """Return the refusal for a second process with the holder's id while the lease runs."""
        return self._nack(epoch, era=era, left_ns=max(0, self.until_ns - now_ns))

    def release(self, sender: int, release: LeaseRelease) -> bool:
        """Record that the sender gave up its lease. Return False if it is not the granted one."""
        epoch = release.epoch
        if epoch_node(epoch) != sender:
            return False
        self._dead_epoch = max(self._dead_epoch, epoch)
        if epoch != self.accepted_epoch:
            return False
        self.released = True
        self.released_to = release.to
        if release.to:
            self.opened = True
            self.given = release
        return True

    def _refuses(self, sender: int, epoch: int, *, era: int, now_ns: int) -> bool:
        """Return True if the epoch is outdated or another node's lease blocks the sender."""
        assert epoch_node(epoch) == sender, (epoch, sender)
        # The era check refuses what an earlier process of this voter may have granted. This
        # process renews its own grant in any era, so that a restart elsewhere does not end a
        # running lease.
        old = epoch >> 40 < era and epoch != self.accepted_epoch
        return old or epoch < self.promised or self.blocks(sender, now_ns) > 0

    def _nack(self, epoch: int, *, era: int, left_ns: int) -> LeaseNack:
        """Build the refusal of a lease request, with the time for which this voter stays bound."""
        return LeaseNack(
            group=self.group,
            epoch=epoch,
            era=era,
            promised=max(self.promised, self._dead_epoch),
            leased_to=self.holder if left_ns else 0,
            left_ns=left_ns,
        )
