"""Released methods and properties without a direct successor, for the table `members.txt`.

They stand in for members of the classes that they receive, and so use their private attributes.
"""

from __future__ import annotations

import socket
from collections.abc import Collection, Mapping
from typing import Any

from hafw.conditions import Severity
from hafw.conditions.model import sentences
from hafw.ipc.messages import MoveReply


def alarms(component: Any) -> list[str]:
    """Return a component's failures and warnings as sentences."""
    return sentences(
        condition
        for condition in component.conditions()
        if condition.severity is not Severity.NOTE
    )


def notes(component: Any) -> list[str]:
    """Return a component's notes as sentences."""
    return sentences(
        condition for condition in component.conditions() if condition.severity is Severity.NOTE
    )


def node_alarms(node: Any) -> list[str]:
    """Return the failures and warnings of all of a node's components as sentences."""
    return [alarm for component in node.components for alarm in alarms(component)]


def node_notes(node: Any) -> list[str]:
    """Return the notes of all of a node's components as sentences."""
    return [note for component in node.components for note in notes(component)]


def recent_repairs(repairs: Any, now: float) -> list[str]:
    """Return a sentence for each kind of repair in the minute before `now`."""
    return sentences(repairs.conditions_at(now))


def has_expired(timer: Any, now_ns: int) -> bool:
    """Return True if a condition timer runs and its wait is over."""
    expires_ns = timer.expires_ns()
    return expires_ns is not None and now_ns >= expires_ns


# ---- members that return sentences where their successors return conditions


def all_sentences(part: Any) -> list[str]:
    """Return all conditions of a part as sentences, whatever their severity."""
    return sentences(part.conditions())


def unfit(model: Any) -> tuple[tuple[int, str], ...]:
    """Return each group that this node cannot forward, with the reason as a sentence."""
    return tuple((group, str(why)) for group, why in model.unfit_reasons())


def bind(server: Any) -> list[str]:
    """Make a snapshot server listen, and return what failed as sentences."""
    return sentences(server.listen())


async def generation_notes(generations: Any) -> list[str]:
    """Return the notes about the policy's generation and files as sentences."""
    return sentences(await generations.full_notes())


def chain_alarms(monitor: Any, leased: Any) -> list[str]:
    """Return the chains that drop heartbeats, if hafw-leased reaches none of its peers."""
    if leased is None or not leased.peers or any(peer.alive for peer in leased.peers):
        return []
    return sentences(monitor._heartbeat_drops)


def leased_alarms(observer: Any, node: str) -> list[str]:
    """Return the alarms of a node's hafw-leased, or none if it does not answer."""
    answer = observer._leased(node)
    return answer.alarms if answer else []


alarm_list = property(alarms)
problem_list = property(lambda parts: sentences(parts.conditions))
interface_faults = property(lambda setup: sentences(setup.interface_faults))
problem = property(lambda output: str(output.condition or ""))


# ---- methods whose successors have other names for their arguments


def keep(writer: Any, tell: Any) -> Any:
    """Start the thread that restores missing state files."""
    return writer.start_monitor(tell)


async def serve(endpoint: Any, door: socket.socket) -> None:
    """Answer the clients of a listening socket, until cancelled."""
    await endpoint.run(door)


def watch(expectations: Any, said: Any) -> None:
    """Start polling the flow of an outgoing delta, if the flow is SIP over TCP."""
    expectations.on_outgoing(said)


def on_word(group: Any, sender: int, session: int, word: Any, *, now: float) -> Any:
    """Handle a peer's hand-off message."""
    return group.on_message(sender, session, word, now=now)


# ---- hafw-leased and hafw-raftd


def refuse(handover: Any, origin: Any, reason: str) -> Any:
    """Count a refused move, and return the effects that answer its requester."""
    handover._view.counters["moves_refused"] += 1
    return handover._answer(origin, MoveReply(moved=False, released=False, epoch=0, reason=reason))


def compact(log: Any) -> None:
    """Write a Raft snapshot at the next tick, and drop the entries before it."""
    log._sync.forceLogCompaction()


# ---- hafw-syncd


def on_link(detour: Any, peer_id: int) -> None:
    """Record that something from a peer came over a link."""
    detour.on_beacon(peer_id, "", deaf=None)


def on_link_probe(detour: Any, peer_id: int) -> None:
    """Record that a new probe from a peer came over a link."""
    detour.on_probe(peer_id, "", (), now=0.0)  # Only segments record a time.


def on_segment(detour: Any, peer_id: int, segment: str, *, now: float) -> None:
    """Record that a new probe from a peer came over a segment."""
    if segment in detour._order.get(peer_id, ()):
        detour.on_probe(peer_id, segment, (), now=now)


def on_segments_told(detour: Any, peer_id: int, heard: Collection[str], *, now: float) -> None:
    """Record the segments on which a peer receives this node's probes."""
    if peer := detour._peers.get(peer_id):
        for name in peer.segments.keys() & set(heard):
            peer.segments[name].confirmed_at = now


def on_beacon(paths: Any, peer_id: int, link: str, *, by_multicast: bool, now: float) -> None:
    """Record that an authentic beacon arrived on a link."""
    if by_multicast:
        paths.on_multicast(peer_id, link, now=now)


def on_paths_told(paths: Any, peer_id: int, heard: Mapping[str, Any], *, now: float) -> None:
    """Record a peer's report of what it receives from this node."""
    paths.on_probe(peer_id, "", 0, heard, now=now)  # No path has an empty name.


def liberal_count(holder: Any, group: int) -> int:
    """Return how many adopted flows of a group are still tracked liberally."""
    return len(holder.held[group].liberal) if group in holder.held else 0


def trouble(holder: Any, group: int) -> tuple[bool, bool, bool]:
    """Return whether a held group has lost events, replaces stale entries, and is recovering."""
    facts = holder.facts(group)
    return facts.overrun, facts.replacing, facts.recovering


def pass_over(processor: Any, chunk: bytes, group: int) -> Any:
    """Mark the flows in a chunk of a dump as seen; delete and count the unknown ones."""
    return processor.sweep_raw(chunk, group, passing=True)


payload = property(lambda item: item.deltas if isinstance(item.deltas, bytes) else b"")
